//! The positions of the arguments of XREAD and XREADGROUP that routing needs.

use std::ops::Range;

use super::parse::is_keyword;

/// Where a request has its keys and its timeout.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamReadLayout {
    /// The positions of the keys. As many ids follow them.
    pub keys: Range<usize>,
    /// The position of the argument of the last BLOCK.
    pub timeout: Option<usize>,
    /// The position of the group's name.
    pub group: Option<usize>,
    /// The position of the argument of the last CLAIM.
    pub claim: Option<usize>,
}

impl StreamReadLayout {
    /// `None` if the options are unknown, or keys and ids do not pair up.
    pub fn of(args: &[&[u8]]) -> Option<StreamReadLayout> {
        let (mut at, mut timeout, mut group, mut claim) = (1, None, None, None);
        while !is_keyword(args.get(at)?, "STREAMS") {
            let words = [("BLOCK", 2), ("CLAIM", 2), ("COUNT", 2), ("GROUP", 3), ("NOACK", 1)];
            let (word, count) = words.into_iter().find(|(word, _)| is_keyword(args[at], word))?;
            match word {
                "BLOCK" => timeout = Some(at + 1),
                "CLAIM" => claim = Some(at + 1),
                "GROUP" => group = Some(at + 1),
                _ => {}
            }
            at += count;
        }
        let (first, rest) = (at + 1, args.len() - at - 1);
        let keys = first..first + rest / 2;
        (rest > 0 && rest % 2 == 0).then_some(StreamReadLayout { keys, timeout, group, claim })
    }
}
