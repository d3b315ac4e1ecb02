//! The set of all function libraries as data: what FUNCTION modifies, and what is stored and
//! replicated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::dump;
use super::engine::ScriptEngine;
use super::library::{FunctionLibrary, parse_library_name};
use super::source::ScriptSha;

/// The libraries, by name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FunctionLibraries {
    by_name: BTreeMap<String, Arc<FunctionLibrary>>,
    /// Each function with the name of its library. After a merge, two may have the same function.
    functions: BTreeSet<(FunctionKey, String)>,
}

/// A function's name in lower case.
type FunctionKey = SmallVec<u8, 32>;

fn function_key(name: &[u8]) -> FunctionKey {
    name.iter().map(u8::to_ascii_lowercase).collect()
}

/// How FUNCTION RESTORE treats existing libraries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestorePolicy {
    /// A library with the same name is an error.
    Append,
    /// A library with the same name is replaced.
    Replace,
    /// All existing libraries are deleted.
    Flush,
}

impl FunctionLibraries {
    /// The libraries, in the order of their names.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<FunctionLibrary>> {
        self.by_name.values()
    }

    /// The digest of the library `name`.
    pub fn digest_of(&self, name: &str) -> Option<ScriptSha> {
        self.by_name.get(name).map(|library| library.digest)
    }

    /// The library that has the function `name`.
    pub fn with_function(&self, name: &[u8]) -> Option<&Arc<FunctionLibrary>> {
        let first = (function_key(name), String::new());
        let (function, library) = self.functions.range(&first..).next()?;
        self.by_name.get(library).filter(|_| *function == first.0)
    }

    /// A set of only the library `name`, if that exists.
    pub fn subset(&self, name: &str) -> FunctionLibraries {
        self.by_name.get(name).cloned().into_iter().collect()
    }

    /// Adds a library, or replaces the one with its name.
    fn insert(&mut self, library: Arc<FunctionLibrary>) {
        self.delete(library.name.as_bytes());
        for function in &library.functions {
            self.functions.insert((function_key(&function.name), library.name.clone()));
        }
        self.by_name.insert(library.name.clone(), library);
    }

    /// Loads the library in `text` and returns its name. On error returns the reply text and
    /// changes nothing. `is_timed_out` is polled for a timeout while the library's code runs.
    pub fn load(
        &mut self,
        engine: &mut ScriptEngine,
        text: Bytes,
        replaces: bool,
        is_timed_out: &mut dyn FnMut() -> bool,
    ) -> Result<String, String> {
        let name = parse_library_name(&text).map_err(with_error_code)?;
        if self.by_name.contains_key(&name) && !replaces {
            return Err(format!("ERR Library '{name}' already exists"));
        }
        let library = FunctionLibrary::load(engine, text, is_timed_out)?;
        self.check_name_conflicts(&library)?;
        self.insert(Arc::new(library));
        Ok(name)
    }

    /// Rejects a function name that another library already has.
    fn check_name_conflicts(&self, library: &FunctionLibrary) -> Result<(), String> {
        for function in &library.functions {
            let other = self.with_function(&function.name);
            if other.is_some_and(|other| other.name != library.name) {
                let name = String::from_utf8_lossy(&function.name);
                return Err(format!("ERR Function {name} already exists"));
            }
        }
        Ok(())
    }

    /// Removes the library `name`; `false` if there is none.
    pub fn delete(&mut self, name: &[u8]) -> bool {
        let removed = std::str::from_utf8(name).ok().and_then(|name| self.by_name.remove(name));
        let Some(library) = removed else { return false };
        for function in &library.functions {
            self.functions.remove(&(function_key(&function.name), library.name.clone()));
        }
        true
    }

    /// The payload of FUNCTION DUMP.
    pub fn dump(&self) -> Vec<u8> {
        dump::write(self.iter().map(|library| &*library.text))
    }

    /// Loads a FUNCTION DUMP payload from Kvorum or Redis. On error returns the reply text and
    /// changes nothing. `is_timed_out` is polled as in [`load`](Self::load).
    pub fn restore(
        &mut self,
        engine: &mut ScriptEngine,
        payload: &[u8],
        policy: RestorePolicy,
        is_timed_out: &mut dyn FnMut() -> bool,
    ) -> Result<(), String> {
        let mut restored = FunctionLibraries::default();
        for text in dump::read(payload).map_err(|what| with_error_code(what.to_string()))? {
            restored.load(engine, text.into(), false, is_timed_out)?;
        }
        let mut all = if policy == RestorePolicy::Flush {
            FunctionLibraries::default()
        } else {
            self.clone()
        };
        for library in restored.iter() {
            if all.delete(library.name.as_bytes()) && policy == RestorePolicy::Append {
                return Err(format!("ERR Library {} already exists", library.name));
            }
        }
        for library in restored.iter() {
            all.check_name_conflicts(library)?;
        }
        restored.by_name.into_values().for_each(|library| all.insert(library));
        *self = all;
        Ok(())
    }
}

impl FromIterator<Arc<FunctionLibrary>> for FunctionLibraries {
    fn from_iter<I: IntoIterator<Item = Arc<FunctionLibrary>>>(libraries: I) -> FunctionLibraries {
        let mut all = FunctionLibraries::default();
        libraries.into_iter().for_each(|library| all.insert(library));
        all
    }
}

/// Prefixes an error text with `ERR`.
fn with_error_code(text: String) -> String {
    format!("ERR {text}")
}

#[doc(hidden)]
#[deprecated(note = "renamed to `FunctionLibraries`")]
pub use self::FunctionLibraries as Libraries;
