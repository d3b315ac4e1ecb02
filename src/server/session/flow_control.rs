//! Per-connection flow control: limits what one client may have in flight at other nodes. Sans-I/O.
//!
//! When the window is full, the session stops reading from its socket until earlier requests are
//! answered. Other clients are not affected. The window counts the client's memory: the requests'
//! bytes, and their replies, estimated from recent ones.
//!
//! ```text
//!   requests ──► | 16 KB | 900 KB | 40 reads | ──► answered: frees as much
//!                 '────── full from 2 MB on ──'
//! ```
//!
//! Invariant: a request of any size may start when nothing else is in flight.

use std::collections::VecDeque;

use kvorum_command::spec::parse::parse_i64;

/// No request starts above this many bytes. Enough to keep a fast network busy, and small enough
/// that other clients on the same links wait only a few milliseconds.
const SIZE_MAX: usize = 2 << 20;

/// Maximum number of in-flight requests, however small.
const REQUESTS_MAX: usize = 4096;

/// The assumed size of a read's reply before the first one has arrived.
const UNKNOWN_REPLY_SIZE: usize = 16 << 10;

/// The assumed size of an element that a pop returns.
const POPPED_ELEMENT_SIZE: usize = 512;

/// Maximum number of requests in a group, whose bytes are released together.
const GROUP_REQUESTS_MAX: usize = 64;

/// The size at which a group takes no more requests.
const GROUP_SIZE_MAX: usize = 16 << 10;

/// What is known about an in-flight request's reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExpectedReply {
    /// It is ready and waits for earlier replies.
    Ready,
    /// It answers a write.
    Write,
    /// It answers a read.
    Read,
}

/// Consecutive requests that are accounted for together.
#[derive(Debug)]
struct RequestGroup {
    requests: usize,
    size: usize,
    expected: ExpectedReply,
}

/// One connection's in-flight requests.
#[derive(Debug)]
pub(crate) struct FlowWindow {
    groups: VecDeque<RequestGroup>,
    requests: usize,
    size: usize,
    writes: usize,
    reads: usize,
    /// The estimated size of a write's reply.
    write_reply: usize,
    /// The estimated size of a read's reply.
    read_reply: usize,
}

impl Default for FlowWindow {
    fn default() -> FlowWindow {
        FlowWindow {
            groups: VecDeque::new(),
            requests: 0,
            size: 0,
            writes: 0,
            reads: 0,
            write_reply: 0,
            read_reply: UNKNOWN_REPLY_SIZE,
        }
    }
}

/// An estimate rises at once and decays gradually.
fn update_estimate(estimate: &mut usize, now: usize) {
    *estimate = now.max(*estimate / 2);
}

/// The bytes that a request announces for its reply. The estimates lag by a window, in which pops
/// after small writes could take out all data at once.
#[inline]
pub(crate) fn announced_reply_size(command: &str, args: &[&[u8]]) -> usize {
    match (command, args) {
        (
            "spop" | "lpop" | "rpop" | "zpopmin" | "zpopmax" | "lmpop" | "zmpop",
            [_, _, .., count],
        ) => {
            let count_max = (SIZE_MAX / POPPED_ELEMENT_SIZE) as i64;
            parse_i64(count)
                .map_or(0, |count| count.clamp(0, count_max) as usize * POPPED_ELEMENT_SIZE)
        }
        _ => 0,
    }
}

impl FlowWindow {
    /// Adds an in-flight request.
    pub(crate) fn add(&mut self, expected: ExpectedReply) {
        self.requests += 1;
        match expected {
            ExpectedReply::Ready => {}
            ExpectedReply::Write => self.writes += 1,
            ExpectedReply::Read => self.reads += 1,
        }
        match self.groups.back_mut() {
            Some(last)
                if last.expected == expected
                    && last.requests < GROUP_REQUESTS_MAX
                    && last.size < GROUP_SIZE_MAX =>
            {
                last.requests += 1;
            }
            _ => self.groups.push_back(RequestGroup { requests: 1, size: 0, expected }),
        }
    }

    /// Charges `size` bytes to the last request.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn account(&mut self, size: usize) {
        if let Some(last) = self.groups.back_mut() {
            last.size += size;
            self.size += size;
        }
    }

    /// Removes the oldest `requests`, whose replies had `size` bytes in total.
    pub(crate) fn complete(&mut self, requests: usize, size: usize) {
        if requests == 0 {
            return;
        }
        let average = size / requests;
        let mut left = requests;
        while left > 0
            && let Some(first) = self.groups.front_mut()
        {
            let gone = left.min(first.requests);
            left -= gone;
            first.requests -= gone;
            self.requests -= gone;
            match first.expected {
                ExpectedReply::Ready => {}
                ExpectedReply::Write => {
                    self.writes -= gone;
                    update_estimate(&mut self.write_reply, average);
                }
                ExpectedReply::Read => {
                    self.reads -= gone;
                    update_estimate(&mut self.read_reply, average);
                }
            }
            if first.requests == 0 {
                self.size -= first.size;
                self.groups.pop_front();
            }
        }
    }

    /// The client's current and expected memory use.
    fn memory(&self) -> usize {
        self.size + self.writes * self.write_reply + self.reads * self.read_reply
    }

    /// Whether no further request may start.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn is_full(&self) -> bool {
        self.requests >= REQUESTS_MAX || self.requests > 0 && self.memory() >= SIZE_MAX
    }

    /// Whether the window has drained to half, so that more than one request fits again.
    pub(crate) fn can_resume(&self) -> bool {
        self.requests <= REQUESTS_MAX / 2 && (self.requests == 0 || self.memory() <= SIZE_MAX / 2)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn filled(window: &mut FlowWindow, expected: ExpectedReply, size: usize) -> usize {
        let mut requests = 0;
        while !window.is_full() {
            window.add(expected);
            window.account(size);
            requests += 1;
        }
        requests
    }

    #[test]
    fn request_of_any_size_fits_an_empty_window() {
        let mut window = FlowWindow::default();
        assert_eq!(filled(&mut window, ExpectedReply::Write, 1 << 30), 1);
        assert!(!window.can_resume());
        window.complete(1, 5);
        assert!(window.can_resume());
    }

    #[test]
    fn few_pops_of_many_elements_fill_the_window() {
        let in_flight = |words: &str| {
            let args = Vec::from_iter(words.split(' ').map(str::as_bytes));
            let size = 30 + announced_reply_size(&words[..args[0].len()], &args);
            filled(&mut FlowWindow::default(), ExpectedReply::Write, size)
        };
        assert_eq!(
            ["spop s 1000", "lmpop 1 l left count 9223372036854775807"].map(in_flight),
            [5, 1]
        );
        assert_eq!(["lpop 1000", "spop s -1", "set k 1000"].map(in_flight), [REQUESTS_MAX; 3]);
    }

    #[test]
    fn window_is_limited_by_count_and_by_size() {
        assert_eq!(filled(&mut FlowWindow::default(), ExpectedReply::Write, 30), REQUESTS_MAX);
        assert_eq!(filled(&mut FlowWindow::default(), ExpectedReply::Write, 1 << 20), 2);
    }

    #[test]
    fn replies_that_were_long_are_expected_to_be_long_again() {
        let mut window = FlowWindow::default();
        let first = filled(&mut window, ExpectedReply::Read, 30);
        assert!(first > 100, "few reads wait for the first reply: {first}");
        window.complete(first, first * 300_000);
        assert_eq!(filled(&mut window, ExpectedReply::Read, 30), 7);
        window.complete(7, 35);
        for _ in 0..20 {
            let reads = filled(&mut window, ExpectedReply::Read, 30);
            window.complete(reads, reads * 5);
        }
        assert_eq!(filled(&mut window, ExpectedReply::Read, 30), REQUESTS_MAX);
    }

    proptest! {
        #[test]
        fn window_is_empty_after_all_requests_complete(steps in proptest::collection::vec((0usize..3, 0usize..40_000, 0usize..9), 1..300)) {
            let (mut window, mut in_flight) = (FlowWindow::default(), 0);
            for (expected, size, answered) in steps {
                window.add([ExpectedReply::Ready, ExpectedReply::Write, ExpectedReply::Read][expected]);
                window.account(size);
                in_flight += 1;
                let answered = answered.min(in_flight);
                window.complete(answered, answered * size);
                in_flight -= answered;
                prop_assert_eq!(window.requests, in_flight);
            }
            window.complete(in_flight, 0);
            prop_assert_eq!((window.size, window.memory(), window.groups.len()), (0, 0, 0));
            prop_assert!(window.can_resume());
        }
    }
}
