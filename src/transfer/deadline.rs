//! Holds deadlines back while commands are replayed.
//!
//! Kvorum expires keys by its own clock. A key whose deadline the source has extended would be lost
//! if the extension were replayed too late. So every deadline is written about 1,115 years later,
//! and the source's own DEL removes what expires. At the end, a scan subtracts those years again.
//! The keys themselves carry this state, so it survives any crash and takes no memory.

use std::io;
use std::ops::Range;

use bytes::Bytes;

use kvorum_base::limits::WHOLE_COLLECTION_SIZE_MAX;
use kvorum_command::spec::parse::is_keyword;
use kvorum_rdb::value::RdbValue;
use kvorum_rdb::{Dialect, payload};
use kvorum_resp::value::RespValue;

use super::bulk_writer::BulkWriter;
use super::key_scan::{ask_each, dump_keys};
use super::parse_number;
use super::report::{TransferReport, counted};
use super::target::TargetCluster;

/// The held deadlines. Their first is also the amount that is added. They stand for those up to the
/// year 2527, and stay below the limit for hash fields.
const HELD: Range<u64> = 1 << 45..3 << 44;

/// These change a deadline only if no client has changed it since it was read.
const RELEASE_KEY: &[u8] = b"if redis.call('pexpiretime', KEYS[1]) == tonumber(ARGV[1]) then \
    redis.call('pexpireat', KEYS[1], ARGV[2]) end";
const RELEASE_FIELD: &[u8] = b"if redis.pcall('hpexpiretime', KEYS[1], 'fields', 1, ARGV[3])[1] \
    == tonumber(ARGV[1]) then redis.call('hpexpireat', KEYS[1], ARGV[2], 'fields', 1, ARGV[3]) end";

/// Which kinds of deadline may be held in a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct HeldDeadlines {
    pub(super) has_keys: bool,
    pub(super) has_fields: bool,
}

/// The deadline to write in the place of `at`.
pub(super) fn hold(at: u64) -> u64 {
    match at.checked_add(HELD.start) {
        Some(held) if HELD.contains(&held) => held,
        // It would be taken for a held one. It is over a thousand years away either way.
        _ if HELD.contains(&at) => HELD.start - 1,
        _ => at,
    }
}

/// The inverse of [`hold`]. It leaves other deadlines as they are.
pub(super) fn release(at: u64) -> u64 {
    if HELD.contains(&at) { at - HELD.start } else { at }
}

/// How a command gives a deadline: milliseconds per unit, and whether it is relative.
type TimeForm = (u64, bool);

fn option_form(word: &[u8]) -> Option<TimeForm> {
    let forms =
        [("EX", (1_000, true)), ("PX", (1, true)), ("EXAT", (1_000, false)), ("PXAT", (1, false))];
    forms.into_iter().find(|(name, _)| is_keyword(word, name)).map(|(_, form)| form)
}

fn held_text(time: &[u8], (unit_ms, is_relative): TimeForm, now_ms: u64) -> Option<Bytes> {
    let ms = parse_number::<i64>(time)?.saturating_mul(unit_ms as i64);
    let at = ms.saturating_add(if is_relative { now_ms as i64 } else { 0 });
    Some(hold(at.max(0) as u64).to_string().into())
}

/// Redis 8 also takes and replicates `HEXPIRE key time FIELDS 1 field NX`, which Redis 7.4 rejects.
fn move_condition_forward(args: &mut [Bytes]) {
    if let [_, _, _, keyword, count, rest @ ..] = args
        && is_keyword(keyword, "FIELDS")
        && parse_number(count) == rest.len().checked_sub(1)
    {
        args[3..].rotate_right(1);
    }
}

impl HeldDeadlines {
    /// Rewrites a command, whose lower-case name is `name`, so that the deadlines it sets are held.
    /// A malformed command is left for the cluster to reject.
    pub(super) fn hold_in(&mut self, name: &str, args: &mut Vec<Bytes>, now_ms: u64) {
        let is_for_fields = name.starts_with('h');
        let is_held = match name {
            "expire" | "pexpire" | "expireat" | "pexpireat" | "hexpire" | "hpexpire"
            | "hexpireat" | "hpexpireat" => {
                let unit_ms = if name.contains("pexpire") { 1 } else { 1_000 };
                let form = (unit_ms, !name.ends_with("at"));
                args.get(2).and_then(|time| held_text(time, form, now_ms)).map(|at| {
                    args[0] = if is_for_fields { "HPEXPIREAT" } else { "PEXPIREAT" }.into();
                    args[2] = at;
                    // The source has found its condition true, and held deadlines may compare otherwise.
                    if is_for_fields { move_condition_forward(args) } else { args.truncate(3) }
                })
            }
            "setex" | "psetex" if args.len() == 4 => {
                let form = (if name == "setex" { 1_000 } else { 1 }, true);
                held_text(&args[2], form, now_ms).map(|at| {
                    *args = vec!["SET".into(), args[1].clone(), args[3].clone(), "PXAT".into(), at];
                })
            }
            "set" => hold_option(args, 3, now_ms),
            "getex" | "hgetex" | "hsetex" => hold_option(args, 2, now_ms),
            "msetex" => {
                let pairs = args.get(1).and_then(|count| parse_number::<u32>(count));
                pairs.and_then(|pairs| hold_option(args, 2 + 2 * pairs as usize, now_ms))
            }
            "restore" | "restore-asking" if args.len() >= 4 => self.hold_in_restore(args, now_ms),
            _ => None,
        };
        self.has_fields |= is_held.is_some() && is_for_fields;
        self.has_keys |= is_held.is_some() && !is_for_fields;
    }

    fn hold_in_restore(&mut self, args: &mut Vec<Bytes>, now_ms: u64) -> Option<()> {
        // Redis 8.10 leaves out the checksum of the payloads that it makes for its replicas.
        let unsummed = args[3].strip_suffix(&[0; 8]).and_then(|rest| rest.split_last_chunk::<2>());
        let body = payload::checked_body(&args[3]).or(unsummed.map(|(body, _)| body));
        if let Some(Ok(mut value)) = body.map(|it| payload::decode(it, WHOLE_COLLECTION_SIZE_MAX)) {
            if let RdbValue::Hash(fields) = &mut value {
                for at in fields.iter_mut().filter_map(|field| field.expire_at.as_mut()) {
                    (*at, self.has_fields) = (hold(*at), true);
                }
            }
            args[3] = payload::encode(&value, Dialect::Redis).into();
        }
        let is_relative = !args[4..].iter().any(|word| is_keyword(word, "ABSTTL"));
        args[2] = held_text(&args[2], (1, is_relative), now_ms).filter(|_| args[2] != "0")?;
        args.extend(is_relative.then(|| "ABSTTL".into()));
        Some(())
    }

    /// Gives every key and field of `target` its real deadline.
    pub(super) fn release_all(
        self,
        target: &TargetCluster,
        report: &mut TransferReport,
    ) -> io::Result<()> {
        if self == HeldDeadlines::default() {
            return Ok(());
        }
        let (mut writer, mut scanned) = (BulkWriter::new(target), 0);
        let mut release_one = |database, key: &[u8], at: u64, field: Option<&[u8]>| {
            if !HELD.contains(&at) {
                return Ok(());
            }
            let script = if field.is_some() { RELEASE_FIELD } else { RELEASE_KEY };
            let [held, real] = [at, release(at)].map(|ms| ms.to_string().into_bytes());
            let args: [&[u8]; 7] = [b"EVAL", script, b"1", key, &held, &real, field.unwrap_or(b"")];
            writer.write(database, &args)
        };
        target.for_each_page(|node, database, keys| {
            for (key, reply) in keys.iter().zip(ask_each(node, "PEXPIRETIME", keys)?) {
                if let RespValue::Integer(at @ 0..) = super::connection::successful(reply)? {
                    release_one(database, key, at as u64, None)?;
                }
            }
            let types = if self.has_fields { ask_each(node, "TYPE", keys)? } else { Vec::new() };
            let hashes =
                keys.iter().zip(types).filter(|(_, kind)| kind.as_bytes() == Some(b"hash"));
            let hashes: Vec<Bytes> = hashes.map(|(key, _)| key.clone()).collect();
            for (key, dumped) in hashes.iter().zip(dump_keys(node, &hashes)?) {
                let value = dumped.as_ref().map(|dumped| dumped.value()).transpose()?;
                let Some(RdbValue::Hash(fields)) = value else { continue };
                for field in &fields {
                    release_one(database, key, field.expire_at.unwrap_or(0), Some(&field.name))?;
                }
            }
            scanned += keys.len() as u64;
            report.show_status(|_| format!("restoring deadlines: {}", counted(scanned, "key")));
            Ok(())
        })?;
        writer.drain()
    }
}

/// Holds the deadline among the options that begin at `start`, if there is one.
fn hold_option(args: &mut [Bytes], start: usize, now_ms: u64) -> Option<()> {
    let mut at = start;
    loop {
        let word = args.get(at).filter(|word| !is_keyword(word, "FIELDS"))?;
        if let Some(form) = option_form(word) {
            args[at + 1] = held_text(args.get(at + 1)?, form, now_ms)?;
            args[at] = "PXAT".into();
            return Some(());
        }
        // IFEQ and related conditions have an operand.
        at += 1 + usize::from(word.get(..2).is_some_and(|start| is_keyword(start, "IF")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_undoes_hold_and_never_moves_a_real_deadline_into_the_past() {
        for at in [0, 1_800_000_000_000, (1 << 44) - 1, 1 << 44, 3 << 44, u64::MAX] {
            assert_eq!(release(hold(at)), at);
        }
        assert_eq!(release(hold(HELD.start + 5)), HELD.start - 1);
    }

    #[test]
    fn every_form_of_deadline_is_held() {
        for (command, expected, is_for_fields) in [
            ("expire k 2", "PEXPIREAT k 3000", false),
            ("pexpireat k 7 GT", "PEXPIREAT k 7", false),
            ("setex k 2 v", "SET k v PXAT 3000", false),
            ("set EX EX IFEQ EX PX 5", "set EX EX IFEQ EX PXAT 1005", false),
            ("msetex 1 PX PX EXAT 4", "msetex 1 PX PX PXAT 4000", false),
            ("restore k 5 junk", "restore k 1005 junk ABSTTL", false),
            ("hexpireat k 9 FIELDS 1 f", "HPEXPIREAT k 9000 FIELDS 1 f", true),
            ("hpexpireat k 9 FIELDS 1 f NX", "HPEXPIREAT k 9 NX FIELDS 1 f", true),
            ("hpexpireat k 9 FIELDS 2 f NX", "HPEXPIREAT k 9 FIELDS 2 f NX", true),
            ("hsetex k PXAT 9 FIELDS 1 f v", "hsetex k PXAT 9 FIELDS 1 f v", true),
        ] {
            let (mut args, mut held) = (words(command), HeldDeadlines::default());
            held.hold_in(command.split(' ').next().unwrap(), &mut args, 1_000);
            let time = args.iter_mut().find(|arg| arg.len() == 14).expect(command);
            *time = release(parse_number(time).unwrap()).to_string().into();
            assert_eq!(args, words(expected));
            assert_eq!((held.has_keys, held.has_fields), (!is_for_fields, is_for_fields));
        }
        for command in ["hsetex k KEEPTTL FIELDS 1 PX 5", "set k v EX", "restore k 0 x", "expire"] {
            let (mut args, mut held) = (words(command), HeldDeadlines::default());
            held.hold_in(command.split(' ').next().unwrap(), &mut args, 1_000);
            assert_eq!((args, held), (words(command), HeldDeadlines::default()));
        }
    }

    fn words(text: &'static str) -> Vec<Bytes> {
        text.split(' ').map(Bytes::from).collect()
    }
}
