//! The options of XADD and XTRIM that a primary passes on to its replicas, but that Kvorum does not
//! take from a client.
//!
//! ```text
//! XADD s IDMP producer 7 5-0 f v          ─►  XADD s 5-0 f v
//! XADD s IDMP producer 7 * f v            ─►  nothing: the primary has recognized a duplicate
//! XTRIM s MAXLEN = 100 LIMIT 50           ─►  XTRIM s MAXLEN = 100
//! ```
//!
//! A primary replaces `*` by the id of each entry that it adds, and `~` by the exact outcome.

use bytes::Bytes;

use kvorum_command::spec::parse::is_keyword;

/// Removes those options from an XADD or XTRIM. Returns `false` if the command has changed nothing
/// at the primary. A malformed command is left for the cluster to reject.
pub(super) fn drop_replica_options(args: &mut Vec<Bytes>) -> bool {
    let (mut at, mut is_idempotent, mut is_exact, mut limit_at) = (2, false, true, None);
    while let Some(word) = args.get(at) {
        let is = |keywords: &[&str]| keywords.iter().any(|keyword| is_keyword(word, keyword));
        if is(&["IDMP", "IDMPAUTO"]) {
            let end = at + if is(&["IDMP"]) { 3 } else { 2 };
            if end >= args.len() {
                break;
            }
            args.drain(at..end);
            is_idempotent = true;
        } else if is(&["MAXLEN", "MINID"]) {
            let operator = args.get(at + 1).filter(|next| matches!(&next[..], b"=" | b"~"));
            is_exact = operator.is_none_or(|operator| operator == "=");
            at += 2 + usize::from(operator.is_some());
        } else if is(&["LIMIT"]) && at + 1 < args.len() {
            (limit_at, at) = (Some(at), at + 2);
        } else if is(&["NOMKSTREAM", "KEEPREF", "DELREF", "ACKED"]) {
            at += 1;
        } else {
            break;
        }
    }
    let is_duplicate = is_idempotent && args.get(at).is_some_and(|id| id == "*");
    if let Some(at) = limit_at.filter(|_| is_exact) {
        args.drain(at..at + 2);
    }
    !is_duplicate
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replayed(command: &'static str) -> Option<String> {
        let mut args: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
        drop_replica_options(&mut args).then(|| String::from_utf8(args.join(&b' ')).unwrap())
    }

    #[test]
    fn options_for_replicas_are_dropped_wherever_they_stand() {
        for (command, expected) in [
            ("xadd s idmp p i 1-0 f v", "xadd s 1-0 f v"),
            (
                "XADD s NOMKSTREAM IDMPAUTO p MAXLEN = 2 1-0 f v",
                "XADD s NOMKSTREAM MAXLEN = 2 1-0 f v",
            ),
            (
                "xadd idmp maxlen 5 idmp idmp * keepref 1-0 idmp v",
                "xadd idmp maxlen 5 keepref 1-0 idmp v",
            ),
            (
                "xadd s limit 5 minid = 1-0 idmp p i acked 2-0 limit 1",
                "xadd s minid = 1-0 acked 2-0 limit 1",
            ),
            ("xtrim s maxlen = 100 limit 50", "xtrim s maxlen = 100"),
        ] {
            assert_eq!(replayed(command).as_deref(), Some(expected));
        }
    }

    #[test]
    fn duplicate_of_an_idempotent_producer_is_not_replayed() {
        assert_eq!(replayed("xadd s idmp p i * f v"), None);
        assert_eq!(replayed("xadd s idmpauto p maxlen ~ 5 * f v"), None);
    }

    #[test]
    fn other_and_malformed_commands_stay_as_they_are() {
        for command in [
            "xadd s * idmp v",
            "xtrim s maxlen ~ 100 limit 50",
            "xadd s idmp p i",
            "xtrim s limit",
            "xtrim s maxlen",
            "xadd",
        ] {
            assert_eq!(replayed(command).as_deref(), Some(command));
        }
    }
}
