//! What a backup holds besides keys. It is the start of the [content](super::records):
//!
//! ```text
//! id │ time │ cluster │ release │ layout │ level │ [warning] │ [[keyspace]] │ [user] │ [library]
//!    │ [[argument of FT.CREATE]]
//! ```
//!
//! Only version 2 has the last list. It is written only if there is an index, so that the previous
//! release can read all other backups.

use std::io::{self, Read};
use std::time::{Duration, UNIX_EPOCH};

use crate::indexes::{IndexArgs, describe_index};
use crate::printable;
use kvorum_base::wire::WireWrite;

use super::blocks::BlockReader;
use super::records::put_list;

/// The year 9999 ends here.
const TIME_MAX_MS: u64 = 253_402_300_799_000;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Catalog {
    /// Random, so that a restore recognizes its own earlier attempt.
    pub(crate) id: u64,
    pub(crate) time_ms: u64,
    pub(crate) cluster: Vec<u8>,
    pub(crate) release: Vec<u8>,
    /// The layout and the level of the default keyspace.
    pub(crate) layout: Vec<u8>,
    pub(crate) level: Vec<u8>,
    /// Why acknowledged writes may be missing.
    pub(crate) warnings: Vec<Vec<u8>>,
    /// The arguments of KV.KEYSPACE CREATE for each keyspace, in the order of creation.
    pub(crate) keyspaces: Vec<Vec<Vec<u8>>>,
    /// The lines of ACL LIST.
    pub(crate) users: Vec<Vec<u8>>,
    /// The source texts of the function libraries.
    pub(crate) libraries: Vec<Vec<u8>>,
    pub(crate) indexes: Vec<IndexArgs>,
}

/// A time as `restore --until` takes it.
pub fn format_time(time_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MAX_MS));
    humantime::format_rfc3339_millis(time).to_string()
}

fn put_strings(out: &mut Vec<u8>, strings: &[Vec<u8>]) {
    put_list(out, strings, |out, string| out.put_bytes(string));
}

/// The name in a line of ACL LIST.
pub(super) fn user_name(line: &[u8]) -> &[u8] {
    line.split(|&byte| byte == b' ').nth(1).unwrap_or_default()
}

impl Catalog {
    /// The version of its encoding.
    pub(super) fn version(&self) -> u8 {
        if self.indexes.is_empty() { 1 } else { 2 }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.id);
        out.put_varint(self.time_ms);
        let texts = [&self.cluster, &self.release, &self.layout, &self.level];
        texts.into_iter().for_each(|text| out.put_bytes(text));
        put_strings(&mut out, &self.warnings);
        put_list(&mut out, &self.keyspaces, |out, words| put_strings(out, words));
        put_strings(&mut out, &self.users);
        put_strings(&mut out, &self.libraries);
        if self.version() > 1 {
            put_list(&mut out, &self.indexes, |out, args| put_strings(out, args));
        }
        out
    }

    pub(super) fn read<R: Read>(input: &mut BlockReader<R>, version: u8) -> io::Result<Catalog> {
        let strings = |input: &mut BlockReader<R>| input.list(BlockReader::string);
        Ok(Catalog {
            id: input.number()?,
            time_ms: input.number()?,
            cluster: input.string()?,
            release: input.string()?,
            layout: input.string()?,
            level: input.string()?,
            warnings: strings(input)?,
            keyspaces: input.list(strings)?,
            users: strings(input)?,
            libraries: strings(input)?,
            indexes: match version {
                1 => Vec::new(),
                _ => input.list(strings)?.into_iter().filter(|args| !args.is_empty()).collect(),
            },
        })
    }

    /// Lines for an operator. They have no password hash.
    pub(super) fn describe(&self) -> Vec<String> {
        let time = UNIX_EPOCH + Duration::from_millis(self.time_ms.min(TIME_MAX_MS));
        let mut lines = vec![format!(
            "taken at {} from cluster \"{}\" by Kvorum {}; level {}, layout {}",
            humantime::format_rfc3339_seconds(time),
            printable(&self.cluster),
            printable(&self.release),
            printable(&self.level),
            printable(&self.layout),
        )];
        let keyspace = |words: &Vec<_>| format!("keyspace {}", printable(&words.join(&b' ')));
        lines.extend(self.keyspaces.iter().map(keyspace));
        lines.extend(self.indexes.iter().map(|args| describe_index(&args[0])));
        let users: Vec<_> = self.users.iter().map(|line| user_name(line)).collect();
        lines.push(format!("users: {}", printable(&users.join(&b' '))));
        lines.extend(self.warnings.iter().map(|text| format!("warning: {}", printable(text))));
        lines
    }
}
