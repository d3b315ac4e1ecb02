//! Removes the names of the keys that a user may not read from KV.REPORT and KV.DIAGNOSE.
//!
//! Invariant: the node that replies applies these rules to the reports of all members, since a
//! member of an earlier release does not.

use std::sync::Arc;

use kvorum_command::acl::user::User;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::Report;
use kvorum_command::table::lookup_spec;
use kvorum_diagnosis::health_report::HealthReport;
use kvorum_resp::value::RespValue;

use crate::session::Session;

/// Stands for what is left out, as for a password in the slow log.
const REDACTED: &str = "(redacted)";

/// The user of a session, unless it may read all keys.
pub(super) fn limited_reader(session: &Session) -> Option<Arc<User>> {
    session.login.restricted_user().filter(|user| !user.can_read_all_keys()).cloned()
}

/// Applies the rights of `user` to one member's part of KV.REPORT.
pub(super) fn redact_report(user: &User, what: Report, report: &mut RespValue) {
    let RespValue::Array(entries) = report else { return };
    match what {
        Report::BigKeys | Report::HotKeys => {
            entries.retain(|entry| key_of(entry).is_some_and(|key| user.can_read(key)));
        }
        Report::Slowlog => {
            for entry in entries {
                if let RespValue::Array(fields) = entry
                    && let Some(RespValue::Array(args)) = fields.get_mut(3)
                {
                    redact_command(user, args);
                }
            }
        }
        Report::Events | Report::History | Report::Key | Report::Stats => {}
    }
}

/// Applies the rights of `user` to one member's health report.
pub(super) fn redact_health(user: &User, report: &mut HealthReport) {
    let keys = report.unreadable_keys.iter_mut().chain(&mut report.incomplete_keys);
    keys.filter(|(_, name)| !user.can_read(name)).for_each(|(_, name)| *name = REDACTED.into());
    // A prefix may be a whole name.
    for command in report.restores.iter_mut().filter(|it| it.contains(" --prefix ")) {
        *command = REDACTED.to_owned();
    }
}

fn key_of(entry: &RespValue) -> Option<&[u8]> {
    let RespValue::Map(fields) = entry else { return None };
    fields.iter().find(|(name, _)| name.as_bytes() == Some(b"key"))?.1.as_bytes()
}

/// Keeps only the name of a slow command, unless all that it names are keys of `user`.
fn redact_command(user: &User, args: &mut Vec<RespValue>) {
    let words: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes().unwrap_or_default()).collect();
    let name_len = 1 + usize::from(lookup_spec(&words).is_ok_and(|spec| spec.name.contains('|')));
    if words.len() > name_len && !has_only_readable_keys(user, &words) {
        args.truncate(name_len);
        args.push(RespValue::bulk(REDACTED));
    }
}

/// False if that cannot be told: scripts and patterns name keys in any argument, and the slow log
/// cuts long commands and long arguments.
fn has_only_readable_keys(user: &User, args: &[&[u8]]) -> bool {
    let Ok(spec) = lookup_spec(args) else { return false };
    let is_readable = |key: &[u8]| !key.ends_with(b" more bytes)") && user.can_read(key);
    matches!(spec.run, ExecKind::Slot(_) | ExecKind::PerKey { .. })
        && !spec.has_derived_keys()
        && spec.accepts_arg_count(args.len())
        && !args.last().is_some_and(|last| last.ends_with(b" more arguments)"))
        && spec.key_positions(args).is_ok_and(|all| all.into_iter().all(|at| is_readable(args[at])))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvorum_node::common::command_trace::SlowCommand;

    use super::*;

    fn user() -> User {
        let rules = ["~app:*", "~*)", "%W~log:*"];
        User::new(b"app", Default::default()).with_rules(&rules, Default::default()).unwrap()
    }

    fn shown(command: &str) -> String {
        let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
        let logged = SlowCommand::of(&words, Duration::ZERO).args;
        let mut args: Vec<RespValue> = logged.into_iter().map(RespValue::bulk).collect();
        redact_command(&user(), &mut args);
        let words: Vec<&[u8]> = args.iter().filter_map(RespValue::as_bytes).collect();
        String::from_utf8(words.join(&b' ')).unwrap()
    }

    #[test]
    fn slow_command_keeps_its_arguments_only_if_all_its_keys_are_readable() {
        for command in ["SET app:1 x", "MGET app:1 app:2", "OBJECT ENCODING app:1", "PING"] {
            assert_eq!(shown(command), command);
        }
        for (name, rest) in [
            ("SET", "log:1 x"),
            ("MGET", "app:1 other"),
            ("RENAME", "app:1 other"),
            ("OBJECT ENCODING", "other"),
            ("SORT", "app:1 BY other*"),
            ("EVAL", "redis.call('get','other') 1 app:1"),
            ("KEYS", "other*"),
            ("KV.QUORUM", "GET other"),
            ("GET", &"other".repeat(30)),
            ("DEL", &["app:1"; 40].join(" ")),
        ] {
            assert_eq!(shown(&format!("{name} {rest}")), format!("{name} {REDACTED}"));
        }
    }

    #[test]
    fn health_report_keeps_only_the_names_of_readable_keys() {
        let keys = |other: &str| vec![(0, b"app:1".to_vec()), (3, other.into())];
        let report = |other| HealthReport {
            unreadable_keys: keys(other),
            incomplete_keys: keys(other),
            restores: vec![other.replace("log:1", "kvorum restore f --prefix log:1")],
            ..HealthReport::default()
        };
        let mut redacted = report("log:1");
        redact_health(&user(), &mut redacted);
        assert_eq!(redacted, report(REDACTED));
    }
}
