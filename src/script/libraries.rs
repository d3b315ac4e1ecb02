//! The set of all function libraries as data: what FUNCTION modifies, and what is stored and
//! replicated.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::dump;
use super::engine::ScriptEngine;
use super::library::{FunctionLibrary, parse_library_name};

/// The libraries, by name. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FunctionLibraries {
    by_name: BTreeMap<String, Arc<FunctionLibrary>>,
}

/// How FUNCTION RESTORE treats existing libraries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RestorePolicy {
    /// A library with the same name is an error.
    Append,
    /// A library with the same name is replaced.
    Replace,
    /// All existing libraries are deleted.
    Flush,
}

impl FunctionLibraries {
    /// The libraries, in the order of their names.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<FunctionLibrary>> {
        self.by_name.values()
    }

    /// The library that has the function `name`.
    pub fn with_function(&self, name: &[u8]) -> Option<&Arc<FunctionLibrary>> {
        self.iter().find(|library| library.function(name).is_some())
    }

    /// Loads the library in `text` and returns its name. On error returns the reply text and
    /// changes nothing. `is_timed_out` is polled for a timeout while the library's code runs.
    pub(crate) fn load(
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
        self.by_name.insert(name.clone(), Arc::new(library));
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
    pub(crate) fn delete(&mut self, name: &[u8]) -> bool {
        std::str::from_utf8(name).is_ok_and(|name| self.by_name.remove(name).is_some())
    }

    /// The payload of FUNCTION DUMP.
    pub(crate) fn dump(&self) -> Vec<u8> {
        dump::write(self.iter().map(|library| &*library.text))
    }

    /// Loads a FUNCTION DUMP payload from Kvorum or Redis. On error returns the reply text and
    /// changes nothing. `is_timed_out` is polled as in [`load`](Self::load).
    pub(crate) fn restore(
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
            if all.by_name.remove(&library.name).is_some() && policy == RestorePolicy::Append {
                return Err(format!("ERR Library {} already exists", library.name));
            }
        }
        for library in restored.iter() {
            all.check_name_conflicts(library)?;
        }
        all.by_name.append(&mut restored.by_name);
        *self = all;
        Ok(())
    }
}

impl FromIterator<Arc<FunctionLibrary>> for FunctionLibraries {
    fn from_iter<I: IntoIterator<Item = Arc<FunctionLibrary>>>(libraries: I) -> FunctionLibraries {
        let named = |library: Arc<FunctionLibrary>| (library.name.clone(), library);
        FunctionLibraries { by_name: libraries.into_iter().map(named).collect() }
    }
}

/// Prefixes an error text with `ERR`.
fn with_error_code(text: String) -> String {
    format!("ERR {text}")
}

#[doc(hidden)]
#[deprecated(note = "renamed to `FunctionLibraries`")]
pub use self::FunctionLibraries as Libraries;
