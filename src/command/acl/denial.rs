//! Why a user may not run a request.

use crate::spec::Spec;

/// What a user lacks. Of several selectors' denials, the greatest is reported, as in Redis.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Denial {
    /// The user may not run the command.
    Command,
    /// The key at this position.
    Key(usize),
    /// The channel at this position.
    Channel(usize),
    /// Read access to all keys, which this option of SORT needs.
    SortPattern(&'static str),
    /// Read access to all keys, which MONITOR and SYNC need.
    AllKeys,
}

impl Denial {
    /// The explanation. It names a key or channel only if `args` is given: ACL DRYRUN does, and an
    /// error reply, which may end up in the client's log, does not.
    pub fn explain(self, user: &[u8], spec: &Spec, args: Option<&[&[u8]]>) -> Vec<u8> {
        let lacks = |verb: &str, object: &[u8], kind: &str| {
            let (verb, kind) = (verb.as_bytes(), kind.as_bytes());
            [b"User ", user, b" has no permissions to ", verb, b" the '", object, b"' ", kind]
                .concat()
        };
        match (self, args) {
            (Denial::Command, _) => lacks("run", spec.name.as_bytes(), "command"),
            (Denial::Key(at), Some(args)) => lacks("access", args[at], "key"),
            (Denial::Key(_), None) => b"No permissions to access a key".to_vec(),
            (Denial::Channel(at), Some(args)) => lacks("access", args[at], "channel"),
            (Denial::Channel(_), None) => b"No permissions to access a channel".to_vec(),
            (Denial::SortPattern(option), _) => {
                format!("{option} option of SORT denied due to insufficient ACL permissions.")
                    .into()
            }
            (Denial::AllKeys, _) => {
                let name = spec.name.to_ascii_uppercase();
                format!("{name} reveals any key, so it needs read access to all keys (%R~*)").into()
            }
        }
    }

    /// The error reply to a client.
    pub fn line(self, user: &[u8], spec: &Spec) -> Vec<u8> {
        self.with_code("NOPERM ", user, spec)
    }

    /// The error that a script gets.
    pub fn line_in_script(self, user: &[u8], spec: &Spec) -> Vec<u8> {
        self.with_code("ERR ACL failure in script: ", user, spec)
    }

    /// The reply of a command that was allowed when it was queued, but is not at EXEC.
    pub fn line_at_exec(self) -> String {
        let reason = match self {
            Denial::Command => "execute the command or subcommand",
            Denial::Channel(_) => "access one of the channels used as arguments",
            _ => "touch the specified keys",
        };
        format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the \
             EXEC call. This command is no longer allowed for the following reason: no permission \
             to {reason}"
        )
    }

    fn with_code(self, code: &str, user: &[u8], spec: &Spec) -> Vec<u8> {
        let code = if matches!(self, Denial::SortPattern(_)) { "ERR " } else { code };
        [code.as_bytes(), &self.explain(user, spec, None)].concat()
    }
}
