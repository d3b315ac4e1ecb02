//! The subcommands of FUNCTION, as operations on a set of libraries.

use bytes::Bytes;

use kvorum_command::args::glob;
use kvorum_command::spec::error::subcommand_syntax_error;
use kvorum_command::spec::handler::Function;
use kvorum_command::spec::parse::is_keyword;
use kvorum_resp::reply::Reply;
use kvorum_script::engine::ScriptEngine;
use kvorum_script::libraries::{FunctionLibraries, RestorePolicy};

/// Runs FUNCTION and writes its reply. `args` includes the command and subcommand names. The caller
/// handles queries about the running function.
pub fn run(
    subcommand: Function,
    libraries: &mut FunctionLibraries,
    engine: &mut ScriptEngine,
    args: &[&[u8]],
    is_late: &mut dyn FnMut() -> bool,
    reply: &mut Reply,
) {
    let done = match subcommand {
        Function::Load => load(libraries, engine, &args[2..], is_late).map(|name| {
            reply.bulk(name.as_bytes());
        }),
        Function::Delete => match libraries.delete(args[2]) {
            true => {
                reply.ok();
                Ok(())
            }
            false => Err("ERR Library not found".to_owned()),
        },
        Function::Flush => flush(libraries, args).map(|()| reply.ok()),
        Function::Restore => restore(libraries, engine, args, is_late).map(|()| reply.ok()),
        Function::Dump | Function::List | Function::Stats => {
            return query(subcommand, libraries, args, reply);
        }
        Function::Kill | Function::Call | Function::CallRo => {
            unreachable!("{subcommand:?} does nothing to libraries")
        }
    };
    if let Err(why) = done {
        reply.error(why);
    }
}

/// Runs a read-only subcommand.
pub fn query(
    subcommand: Function,
    libraries: &FunctionLibraries,
    args: &[&[u8]],
    reply: &mut Reply,
) {
    match subcommand {
        Function::Dump => reply.bulk(&libraries.dump()),
        Function::Stats => stats(libraries, None, reply),
        _ => {
            if let Err(why) = list(libraries, &args[2..], reply) {
                reply.error(why);
            }
        }
    }
}

fn load(
    libraries: &mut FunctionLibraries,
    engine: &mut ScriptEngine,
    args: &[&[u8]],
    is_late: &mut dyn FnMut() -> bool,
) -> Result<String, String> {
    let Some((text, options)) = args.split_last() else {
        return Err("ERR wrong number of arguments for 'function|load' command".to_owned());
    };
    if let Some(option) = options.iter().find(|option| !is_keyword(option, "replace")) {
        return Err(format!("ERR Unknown option given: {}", String::from_utf8_lossy(option)));
    }
    libraries.load(engine, Bytes::copy_from_slice(text), !options.is_empty(), is_late)
}

/// The error for a request with too many arguments.
fn arity_error(args: &[&[u8]]) -> String {
    String::from_utf8_lossy(&subcommand_syntax_error(args, "FUNCTION")).into_owned()
}

fn flush(libraries: &mut FunctionLibraries, args: &[&[u8]]) -> Result<(), String> {
    match &args[2..] {
        [_, _, ..] => return Err(arity_error(args)),
        [how] if !is_keyword(how, "sync") && !is_keyword(how, "async") => {
            return Err("ERR FUNCTION FLUSH only supports SYNC|ASYNC option".to_owned());
        }
        _ => *libraries = FunctionLibraries::default(),
    }
    Ok(())
}

fn restore(
    libraries: &mut FunctionLibraries,
    engine: &mut ScriptEngine,
    args: &[&[u8]],
    is_late: &mut dyn FnMut() -> bool,
) -> Result<(), String> {
    let policy = match &args[2..] {
        [_] => RestorePolicy::Append,
        [_, policy] if is_keyword(policy, "append") => RestorePolicy::Append,
        [_, policy] if is_keyword(policy, "replace") => RestorePolicy::Replace,
        [_, policy] if is_keyword(policy, "flush") => RestorePolicy::Flush,
        [_, _] => {
            let text =
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
            return Err(text.to_owned());
        }
        _ => return Err(arity_error(args)),
    };
    libraries.restore(engine, args[2], policy, is_late)
}

fn list(libraries: &FunctionLibraries, args: &[&[u8]], reply: &mut Reply) -> Result<(), String> {
    let (mut with_code, mut pattern) = (false, None);
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        if !with_code && is_keyword(arg, "withcode") {
            with_code = true;
        } else if pattern.is_none() && is_keyword(arg, "libraryname") {
            pattern = Some(args.next().ok_or("ERR library name argument was not given")?);
        } else {
            return Err(format!("ERR Unknown argument {}", String::from_utf8_lossy(arg)));
        }
    }
    let is_match = |name: &str| pattern.is_none_or(|it| glob::matches_nocase(it, name.as_bytes()));
    let matching: Vec<_> = libraries.iter().filter(|library| is_match(&library.name)).collect();
    reply.array(matching.len());
    matching.iter().for_each(|library| library.describe(with_code, reply));
    Ok(())
}

/// A function that is running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunningFunction {
    /// Its name.
    pub name: Vec<u8>,
    /// The request that called it.
    pub command: Vec<Vec<u8>>,
    /// How long it has been running.
    pub duration_ms: u64,
}

/// Writes the reply of FUNCTION STATS.
pub fn stats(libraries: &FunctionLibraries, running: Option<&RunningFunction>, reply: &mut Reply) {
    reply.map(2);
    reply.bulk(b"running_script");
    match running {
        Some(running) => {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(&running.name);
            reply.bulk(b"command");
            reply.array(running.command.len());
            running.command.iter().for_each(|arg| reply.bulk(arg));
            reply.bulk(b"duration_ms");
            reply.integer(running.duration_ms as i64);
        }
        None => reply.null(),
    }
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(b"LUA");
    reply.map(2);
    reply.bulk(b"libraries_count");
    reply.integer(libraries.iter().len() as i64);
    reply.bulk(b"functions_count");
    reply.integer(libraries.iter().map(|library| library.functions.len() as i64).sum());
}
