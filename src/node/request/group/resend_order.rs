//! Keeps a pipeline's order when some of its requests are sent again.
//!
//! A write has no receipt if its leader has refused it, and may have none if it changed nothing. It
//! must not run after a later request of its connection for the same key.

use std::collections::HashMap;
use std::sync::Arc;

use crate::common::reply_queue::ReplyQueue;
use crate::common::{OwnedRequest, keys_of};

/// For each connection and key, the number of the last request that has run or may have. `None`
/// stands for all keys.
#[derive(Default)]
pub(super) struct LaterRequests(HashMap<(*const ReplyQueue, Option<Vec<u8>>), u64>);

fn owned_keys(request: &OwnedRequest) -> Vec<Option<Vec<u8>>> {
    request.with(|request| keys_of(request).map(|key| Some(key.to_vec())).collect())
}

impl LaterRequests {
    /// Adds such a request. One that was not kept may concern any key.
    pub(super) fn add(
        &mut self,
        client: &Arc<ReplyQueue>,
        number: u64,
        request: Option<&OwnedRequest>,
    ) {
        for key in request.map_or(vec![None], owned_keys) {
            let last = self.0.entry((Arc::as_ptr(client), key)).or_default();
            *last = number.max(*last);
        }
    }

    /// Whether one of them must follow this request.
    pub(super) fn has_overtaken(
        &self,
        client: &Arc<ReplyQueue>,
        number: u64,
        request: &OwnedRequest,
    ) -> bool {
        let mut keys = owned_keys(request).into_iter().chain([None]);
        keys.any(|key| self.0.get(&(Arc::as_ptr(client), key)).is_some_and(|&last| last > number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::forward::request_of;
    use kvorum_command::table::lookup;

    #[test]
    fn only_a_later_request_of_the_same_connection_and_key_has_overtaken() {
        let [a, b] = [b"a", b"b"].map(|key| {
            OwnedRequest::of(&request_of(lookup(b"incr").unwrap(), &[b"incr", key], <_>::default()))
        });
        let (mut later, one, other) = (LaterRequests::default(), Arc::default(), Arc::default());
        later.add(&one, 5, Some(&a));
        let cases = [(&one, 4, &a), (&one, 6, &a), (&one, 4, &b), (&other, 4, &a)];
        let results = |later: &LaterRequests| cases.map(|it| later.has_overtaken(it.0, it.1, it.2));
        assert_eq!(results(&later), [true, false, false, false]);
        later.add(&one, 7, None);
        assert_eq!(results(&later), [true, true, true, false]);
    }
}
