//! Errors for requests that match no command. The texts are exactly those of Redis 7.2, because
//! clients match on them.

use crate::spec::Spec;
use crate::spec::error::{QUOTED_SIZE_MAX, quoted};
use kvorum_resp::reply::Reply;

/// Why a request was rejected before execution. Nothing was changed.
#[derive(Clone, Copy, Debug)]
pub enum LookupError {
    /// No command has that name.
    UnknownCommand,
    /// This container has no such subcommand.
    UnknownSubcommand(&'static Spec),
    /// Wrong number of arguments for this command.
    Arity(&'static Spec),
}

impl LookupError {
    /// Writes the error reply to the request `args`.
    pub fn write(self, args: &[&[u8]], reply: &mut Reply) {
        match self {
            LookupError::UnknownCommand => reply.error(unknown_command(args)),
            LookupError::UnknownSubcommand(container) => {
                let mut text = b"ERR unknown subcommand '".to_vec();
                let name = args.get(1).copied().unwrap_or_default();
                text.extend_from_slice(quoted(name));
                text.extend_from_slice(b"'. ");
                match (container.name == "cluster").then(|| cluster_hint(name)).flatten() {
                    Some(hint) => text.extend_from_slice(hint.as_bytes()),
                    None => {
                        text.extend_from_slice(b"Try ");
                        text.extend_from_slice(container.name.to_ascii_uppercase().as_bytes());
                        text.extend_from_slice(b" HELP.");
                    }
                }
                reply.error(text);
            }
            LookupError::Arity(spec) => write_arity_error(spec, reply),
        }
    }
}

/// For a Redis CLUSTER subcommand that Kvorum lacks, a hint at the equivalent.
fn cluster_hint(name: &[u8]) -> Option<&'static str> {
    let table = [
        ("meet", "A node joins when it is started with --join."),
        ("forget", "KV.CLUSTER COMMIT REMOVE removes a node by name."),
        ("replicate", "Every node holds replicas; the replication factor is N."),
        ("failover", "Other nodes take over automatically; see also KV.CLUSTER FAILOVER."),
        ("reset", "KV.CLUSTER COMMIT REMOVE removes a node, which can then join again."),
        ("addslots", "Slots are assigned automatically: see KV.CLUSTER STATUS."),
        ("delslots", "Slots are assigned automatically: see KV.CLUSTER STATUS."),
        ("setslot", "Slots move automatically: see KV.CLUSTER COMMIT WEIGHT."),
    ];
    table.iter().find(|(known, _)| name.eq_ignore_ascii_case(known.as_bytes())).map(|entry| entry.1)
}

/// Writes the arity error. Also used by commands that take pairs of arguments.
pub fn write_arity_error(spec: &Spec, reply: &mut Reply) {
    reply.error(format!("ERR wrong number of arguments for '{}' command", spec.name));
}

fn unknown_command(args: &[&[u8]]) -> Vec<u8> {
    let mut text = b"ERR unknown command '".to_vec();
    text.extend_from_slice(quoted(args.first().copied().unwrap_or_default()));
    text.extend_from_slice(b"', with args beginning with: ");
    let start = text.len();
    for arg in args.iter().skip(1) {
        // Quotes and spaces count toward the limit, but are written even if they exceed it.
        let Some(remaining @ 1..) = QUOTED_SIZE_MAX.checked_sub(text.len() - start) else { break };
        let arg = quoted(arg);
        text.push(b'\'');
        text.extend_from_slice(&arg[..arg.len().min(remaining)]);
        text.extend_from_slice(b"' ");
    }
    text
}

#[cfg(test)]
mod tests {
    use crate::table;
    use kvorum_resp::reply::{Protocol, Reply};

    fn error_reply(args: &[&[u8]]) -> String {
        let mut reply = Reply::new(Protocol::Resp2);
        table::resolve(args).expect_err("no command").write(args, &mut reply);
        String::from_utf8_lossy(&reply.bytes).into_owned()
    }

    #[test]
    fn unknown_command_error_quotes_first_arguments() {
        let unknown = |rest: &str| format!("-ERR unknown command {rest}\r\n");
        assert_eq!(error_reply(&[b"foo"]), unknown("'foo', with args beginning with: "));
        let two = unknown("'foo', with args beginning with: 'a' 'b' ");
        assert_eq!(error_reply(&[b"foo", b"a", b"b"]), two);
        // As in Redis 7, a `|` does not select a subcommand, and the case is preserved.
        let bar = unknown("'CONFIG|GET', with args beginning with: 'a' ");
        assert_eq!(error_reply(&[b"CONFIG|GET", b"a"]), bar);
    }

    #[test]
    fn long_arguments_are_truncated_as_in_redis() {
        let answer = |args: &[&[u8]]| {
            error_reply(args)
                .split_once("with: ")
                .map(|(_, rest)| rest.to_owned())
                .expect("arguments")
        };
        let (x, y) = ([b'x'; 200], [b'y'; 200]);
        assert_eq!(answer(&[b"foo", &x]), format!("'{}' \r\n", "x".repeat(128)));
        let both = format!("'{}' '{}' \r\n", "x".repeat(100), "y".repeat(25));
        assert_eq!(answer(&[b"foo", &x[..100], &y[..100]]), both);
        for (length, next) in [(124, "'y' "), (125, ""), (126, ""), (128, "")] {
            let expected = format!("'{}' {next}\r\n", "x".repeat(length));
            assert_eq!(answer(&[b"foo", &x[..length], b"y"]), expected);
        }
        let mut many = vec![&b"foo"[..]];
        many.resize(61, b"z");
        assert_eq!(answer(&many), format!("{}\r\n", "'z' ".repeat(32)));
        let long = error_reply(&[&[b'f'; 300], b"a"]);
        assert!(long.contains(&format!("'{}', with", "f".repeat(128))));
    }

    #[test]
    fn line_ends_and_zero_bytes_cannot_forge_a_reply() {
        let start = "-ERR unknown command 'fo  o', with args beginning with: ";
        let expected = format!("{start}'a  b' 'c' \r\n");
        assert_eq!(error_reply(&[b"fo\r\no", b"a\r\nb", b"c\0d"]), expected);
    }

    #[test]
    fn subcommand_and_arity_errors_have_expected_text() {
        assert_eq!(
            error_reply(&[b"Config", b"Foo", b"a"]),
            "-ERR unknown subcommand 'Foo'. Try CONFIG HELP.\r\n"
        );
        assert_eq!(
            error_reply(&[b"cluster", b"Forget", b"0a1b"]),
            "-ERR unknown subcommand 'Forget'. KV.CLUSTER COMMIT REMOVE removes a node by \
             name.\r\n"
        );
        assert_eq!(error_reply(&[b"GET"]), "-ERR wrong number of arguments for 'get' command\r\n");
        assert_eq!(
            error_reply(&[b"CONFIG", b"GET"]),
            "-ERR wrong number of arguments for 'config|get' command\r\n"
        );
        assert_eq!(
            error_reply(&[b"config"]),
            "-ERR wrong number of arguments for 'config' command\r\n"
        );
        assert_eq!(
            error_reply(&[b"mset", b"a", b"1", b"b"]),
            "-ERR wrong number of arguments for 'mset' command\r\n"
        );
    }
}
