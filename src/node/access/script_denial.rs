//! A command that a script was denied. The script's coordinator reports it to the client's node,
//! which knows the client and records all its other denials.
//!
//! ```text
//! reason │ command │ user │ object        each with its length; names as in ACL LOG
//! ```

use crate::common::clock;
use crate::common::reply_queue::ReplyQueue;
use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_command::acl::denial::Denial;
use kvorum_command::spec::Spec;
use kvorum_command::table;

use super::denial_log::{DenialOrigin, DenialReason, DeniedAccess, reason_and_object, shortened};

/// A denial whose client is not described yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScriptDenial<'a> {
    reason: DenialReason,
    command: &'static str,
    user: &'a [u8],
    object: &'a [u8],
}

impl<'a> ScriptDenial<'a> {
    pub(crate) fn new(
        denial: Denial,
        user: &'a [u8],
        spec: &Spec,
        args: &[&'a [u8]],
    ) -> ScriptDenial<'a> {
        let (reason, object) = reason_and_object(denial, spec, args);
        ScriptDenial { reason, command: spec.name, user: shortened(user), object }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let (reason, command) = (self.reason.name().as_bytes(), self.command.as_bytes());
        [reason, command, self.user, self.object].into_iter().for_each(|part| out.put_bytes(part));
        out
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Result<ScriptDenial<'a>, WireError> {
        let mut cursor = Cursor::new(bytes);
        let (reason, command) = (cursor.bytes()?, cursor.bytes()?);
        let reason = [DenialReason::Command, DenialReason::Key, DenialReason::Channel]
            .into_iter()
            .find(|known| known.name().as_bytes() == reason)
            .ok_or(WireError::Malformed("reason"))?;
        // A later release may know more commands.
        let words: Vec<&[u8]> = command.split(|&byte| byte == b'|').collect();
        let command = table::lookup_spec(&words).map_or("unknown", |spec| spec.name);
        let (user, object) = (shortened(cursor.bytes()?), shortened(cursor.bytes()?));
        Ok(ScriptDenial { reason, command, user, object })
    }

    /// The entry for the logs. If the client is not known here, or has left, it names `node`.
    pub(crate) fn of_client(self, replies: Option<&ReplyQueue>, node: NodeId) -> DeniedAccess {
        let ScriptDenial { reason, command, user, object } = self;
        let (address, client_info) = match replies.and_then(ReplyQueue::client) {
            Some(client) => client.address_and_line(clock::now()),
            // Client libraries parse this line, and expect these numbers in it.
            None => {
                let line = format!(
                    "id=0 addr={node} fd=-1 name= age=0 idle=0 flags=N db=0 sub=0 psub=0 ssub=0 \
                     multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 obl=0 oll=0 omem=0 tot-mem=0 \
                     cmd={command} user={}",
                    user.escape_ascii()
                );
                (node.to_string(), line)
            }
        };
        let origin = DenialOrigin { context: "lua", address, client_info };
        DeniedAccess { reason, user: user.to_vec(), command, object: object.to_vec(), origin }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_has_a_fixed_encoding_and_is_rejected_if_truncated() {
        let args: [&[u8]; 3] = [b"OBJECT", b"FREQ", b"k"];
        let spec = table::resolve(&args).expect("a command");
        let denial = ScriptDenial::new(Denial::Key(2), b"app", spec, &args);
        let bytes = denial.encode();
        assert_eq!(bytes, b"\x03key\x0bobject|freq\x03app\x01k");
        assert_eq!(ScriptDenial::decode(&bytes), Ok(denial));
        assert!((0..bytes.len()).all(|size| ScriptDenial::decode(&bytes[..size]).is_err()));
        assert_eq!(denial.of_client(None, NodeId(2)).origin.address, "n2");
    }
}
