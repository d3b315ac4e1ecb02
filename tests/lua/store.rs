//! An in-memory store with a few commands that reply as Redis does.

use std::collections::BTreeMap;

use kvorum::resp::reply::Reply;
use kvorum::script::host::{CallOutcome, LuaHost, ScriptAccess, ScriptCallError, ScriptLogLevel};

enum Value {
    String(Vec<u8>),
    Hash(BTreeMap<Vec<u8>, Vec<u8>>),
    List(Vec<Vec<u8>>),
    Set(BTreeMap<Vec<u8>, ()>),
}

/// Keys and values.
#[derive(Default)]
pub(crate) struct Store {
    values: BTreeMap<Vec<u8>, Value>,
}

/// Name, minimum and maximum argument count (including the name), and whether the command writes.
const COMMANDS: &[(&str, usize, usize, bool)] = &[
    ("del", 2, 9, true),
    ("exists", 2, 9, false),
    ("get", 2, 2, false),
    ("hget", 3, 3, false),
    ("hgetall", 2, 2, false),
    ("hset", 4, 99, true),
    ("incr", 2, 2, true),
    ("lrange", 4, 4, false),
    ("ping", 1, 2, false),
    ("rpush", 3, 9999, true),
    ("sadd", 3, 99, true),
    ("set", 3, 3, true),
    ("smembers", 2, 2, false),
    ("subscribe", 2, 9, false),
];

const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

impl LuaHost for Store {
    fn call(&mut self, args: &[&[u8]], access: ScriptAccess, reply: &mut Reply) -> CallOutcome {
        let name = String::from_utf8_lossy(args[0]).to_lowercase();
        let Some(&(name, least, most, writes)) = COMMANDS.iter().find(|row| row.0 == name) else {
            return CallOutcome::Refused(ScriptCallError::Unknown);
        };
        if !(least..=most).contains(&args.len()) {
            return CallOutcome::Refused(ScriptCallError::Arity);
        }
        if name == "subscribe" {
            return CallOutcome::Refused(ScriptCallError::NotInScripts);
        }
        if writes && access == ScriptAccess::ReadOnly {
            return CallOutcome::Refused(ScriptCallError::Writes);
        }
        if self.run(name, &args[1..], reply).is_none() {
            reply.bytes.clear();
            reply.error(WRONG_TYPE);
        }
        CallOutcome::Replied
    }

    fn may_call(&mut self, args: &[&[u8]]) -> Option<bool> {
        let name = String::from_utf8_lossy(args[0]).to_lowercase();
        COMMANDS.iter().any(|row| row.0 == name).then_some(true)
    }

    fn log(&mut self, _: ScriptLogLevel, _: &[u8]) {}
}

impl Store {
    /// Runs a command. Returns `None` if the key has another type.
    fn run(&mut self, name: &str, args: &[&[u8]], reply: &mut Reply) -> Option<()> {
        if let ("ping", args) = (name, args) {
            match args {
                [text] => reply.bulk(text),
                _ => reply.simple("PONG"),
            }
            return Some(());
        }
        let key = args[0].to_vec();
        match name {
            "del" | "exists" => {
                let there = args.iter().filter(|key| self.values.contains_key(**key)).count();
                if name == "del" {
                    args.iter().for_each(|key| drop(self.values.remove(*key)));
                }
                reply.integer(there as i64);
            }
            "set" => {
                self.values.insert(key, Value::String(args[1].to_vec()));
                reply.ok();
            }
            "get" => match self.values.get(&key) {
                None => reply.null(),
                Some(Value::String(text)) => reply.bulk(text),
                Some(_) => return None,
            },
            "incr" => {
                let value = self.values.entry(key).or_insert(Value::String(b"0".to_vec()));
                let Value::String(text) = value else { return None };
                let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
                match number {
                    Some(number) => {
                        let number: i64 = number;
                        *text = (number + 1).to_string().into_bytes();
                        reply.integer(number + 1);
                    }
                    None => reply.error("ERR value is not an integer or out of range"),
                }
            }
            "hset" => {
                let value = self.values.entry(key).or_insert(Value::Hash(BTreeMap::new()));
                let Value::Hash(fields) = value else { return None };
                let (pairs, _) = args[1..].as_chunks();
                let new = pairs
                    .iter()
                    .filter(|[name, value]| fields.insert(name.to_vec(), value.to_vec()).is_none());
                reply.integer(new.count() as i64);
            }
            "hget" => match self.values.get(&key) {
                None => reply.null(),
                Some(Value::Hash(fields)) => match fields.get(args[1]) {
                    Some(value) => reply.bulk(value),
                    None => reply.null(),
                },
                Some(_) => return None,
            },
            "hgetall" => match self.values.get(&key) {
                None => reply.map(0),
                Some(Value::Hash(fields)) => {
                    reply.map(fields.len());
                    fields.iter().for_each(|(field, value)| {
                        reply.bulk(field);
                        reply.bulk(value);
                    });
                }
                Some(_) => return None,
            },
            "rpush" => {
                let value = self.values.entry(key).or_insert(Value::List(Vec::new()));
                let Value::List(items) = value else { return None };
                items.extend(args[1..].iter().map(|item| item.to_vec()));
                reply.integer(items.len() as i64);
            }
            // Returns the whole list, ignoring the range.
            "lrange" => match self.values.get(&key) {
                None => reply.array(0),
                Some(Value::List(items)) => {
                    reply.array(items.len());
                    items.iter().for_each(|item| reply.bulk(item));
                }
                Some(_) => return None,
            },
            "sadd" => {
                let value = self.values.entry(key).or_insert(Value::Set(BTreeMap::new()));
                let Value::Set(members) = value else { return None };
                let new = args[1..].iter().filter(|m| members.insert(m.to_vec(), ()).is_none());
                reply.integer(new.count() as i64);
            }
            "smembers" => match self.values.get(&key) {
                None => reply.set(0),
                Some(Value::Set(members)) => {
                    reply.set(members.len());
                    members.keys().for_each(|member| reply.bulk(member));
                }
                Some(_) => return None,
            },
            _ => unreachable!("{name} is listed in COMMANDS"),
        }
        Some(())
    }
}
