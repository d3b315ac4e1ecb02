//! The fixed fields of a forwarded request and of its reply.

use kvorum_base::wire::WireError;

/// How the receiver of a forwarded request routes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ForwardMode {
    /// It is one part of a command that is split by key.
    pub is_part: bool,
    /// It is a fan-out command for the vnodes in its last argument.
    pub is_fan_out: bool,
    /// No replica is quorum-eligible, so the receiver acts as a fallback replica.
    pub is_fallback: bool,
    /// It was already forwarded once, to a node that was not the coordinator.
    pub is_reforwarded: bool,
}

impl ForwardMode {
    /// A whole request, for the coordinator of its keys.
    pub const WHOLE: ForwardMode = ForwardMode {
        is_part: false,
        is_fan_out: false,
        is_fallback: false,
        is_reforwarded: false,
    };
    /// One part of a split command, for the coordinator of its key.
    pub const PART: ForwardMode = ForwardMode { is_part: true, ..ForwardMode::WHOLE };
}

/// Everything about a forwarded request that is not in its arguments. It takes three bytes:
///
/// ```text
///  flags   1 RESP3   2 READONLY   4 part   8 fan-out   16 has R   32 has W   64 fallback
///          128 reforwarded
///  r       R, or 0; plus 128 for NO-TOUCH
///  w       W, or 0; plus 128 for a follower
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ForwardOptions {
    /// How the receiver routes it.
    pub mode: ForwardMode,
    /// The reply must be in RESP3.
    pub is_resp3: bool,
    /// The client's connection is in READONLY.
    pub is_readonly: bool,
    /// Reads do not count as accesses. Sent only to peers that support pub/sub; older ones would
    /// read it as part of R.
    pub is_no_touch: bool,
    /// It is returned unless the last [step](super::Message::ChainStep) may run.
    pub is_follower: bool,
    /// The client's override of R. Like that of W, it is sent as at most 127, which no N reaches.
    pub r: Option<u8>,
    /// The client's override of W.
    pub w: Option<u8>,
}

impl ForwardOptions {
    #[inline]
    pub(super) fn encode(self) -> [u8; 3] {
        let flags = u8::from(self.is_resp3)
            | u8::from(self.is_readonly) << 1
            | u8::from(self.mode.is_part) << 2
            | u8::from(self.mode.is_fan_out) << 3
            | u8::from(self.r.is_some()) << 4
            | u8::from(self.w.is_some()) << 5
            | u8::from(self.mode.is_fallback) << 6
            | u8::from(self.mode.is_reforwarded) << 7;
        let pack =
            |count: Option<u8>, flag: bool| count.unwrap_or(0).min(127) | u8::from(flag) << 7;
        [flags, pack(self.r, self.is_no_touch), pack(self.w, self.is_follower)]
    }

    #[inline]
    pub(super) fn decode([flags, r, w]: [u8; 3]) -> ForwardOptions {
        let has = |bit: u8| flags >> bit & 1 == 1;
        ForwardOptions {
            mode: ForwardMode {
                is_part: has(2),
                is_fan_out: has(3),
                is_fallback: has(6),
                is_reforwarded: has(7),
            },
            is_resp3: has(0),
            is_readonly: has(1),
            is_no_touch: r >> 7 == 1,
            is_follower: w >> 7 == 1,
            r: has(4).then_some(r & 127),
            w: has(5).then_some(w & 127),
        }
    }
}

/// The outcome of a forwarded request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FwdStatus {
    /// It ran; the reply, which may be a command error, goes to the client.
    Ok,
    /// It did not run: the client may retry, or another node may be tried.
    NotRun,
    /// It may have run.
    Uncertain,
    /// It was blocked, or in a session, and will not run here: retry at the current coordinator.
    Unserved,
    /// It is a follower that may not run yet. The reply is the request itself.
    Returned,
}

impl FwdStatus {
    pub(super) const fn code(self) -> u8 {
        match self {
            FwdStatus::Ok => 0,
            FwdStatus::NotRun => 1,
            FwdStatus::Uncertain => 2,
            FwdStatus::Unserved => 3,
            FwdStatus::Returned => 4,
        }
    }

    pub(super) const fn from_code(code: u8) -> Result<FwdStatus, WireError> {
        match code {
            0 => Ok(FwdStatus::Ok),
            1 => Ok(FwdStatus::NotRun),
            2 => Ok(FwdStatus::Uncertain),
            3 => Ok(FwdStatus::Unserved),
            4 => Ok(FwdStatus::Returned),
            _ => Err(WireError::Malformed("status of a forwarded request")),
        }
    }
}
