//! Client-side conflict resolution: KV.GET, KV.SET, KV.DEL, KV.CLOCK and KV.COMPARE.
//!
//! As in Dynamo (§4.4), a read returns all siblings and a *context token* that encodes the causal
//! context that was observed. A write passes the token back.
//!
//! ```text
//!                   KV.SET k A                                  D([n1,1])
//!                       │   token t1
//!            ┌──────────┴──────────┐
//!   KV.SET k Aa CONTEXT t1   KV.SET k AA CONTEXT t1             concurrent writes
//!            └──────────┬──────────┘
//!                  KV.GET k  ─►  Aa, AA, token t2
//!                       │
//!              KV.SET k Aaa CONTEXT t2                          one value again
//! ```
//!
//! Invariant: a write removes exactly the values that its token covers. Without a token it removes
//! nothing.

use std::borrow::Cow;

use crate::json::write::JSON_SET;
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{DEL, EXPIRE, KeyEvents, NO_EVENTS};
use crate::spec::parse::is_keyword;
use crate::stream::entry_reply::reply_all_entries;
use crate::string::{Options, OptionsDialect, set_events};
use kvorum_causality::context::{CausalContext, CausalRelation};
use kvorum_json::compact::compact_text;
use kvorum_resp::reply::Reply;
use kvorum_value::collection_view::CollectionView;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::document::documents_of;
use kvorum_value::mutation::{ContextWrite, Expire, Mutation};
use kvorum_value::stream::StreamView;
use kvorum_value::view::ValueKind;

const JSON_SET_EXPIRE: KeyEvents = &[JSON_SET[0], EXPIRE[0]];

/// `KV.GET key`: the siblings, their types, the version vector and a context token. Siblings are
/// grouped by type with the visible type last; strings and documents come oldest first, and reads
/// return the last one. A collection counts as one value. Never fails with WRONGTYPE.
pub fn get(call: &mut CommandContext<'_, '_>) {
    let key = call.args[1];
    let entry = call.views.history(key).unwrap_or_default().without_expired(call.now);
    let (strings, kinds) = (entry.values(call.now), entry.kinds(call.now));
    let mut collections = entry.collection_views(call.now);
    collections.retain(|collection| collection.kind() != ValueKind::Json);
    let documents = documents_of(&entry);
    let documents = if kinds.is_empty() { Vec::new() } else { documents.values() };
    call.reply.map(4);
    call.reply.bulk(b"values");
    call.reply.array(strings.len() + documents.len() + collections.len());
    let mut collections = collections.iter();
    for kind in &kinds {
        match kind {
            ValueKind::String => strings.iter().for_each(|value| call.reply.bulk(&value.string())),
            ValueKind::Json => documents.iter().for_each(|text| call.reply.bulk(&text.string())),
            _ => collections
                .next()
                .into_iter()
                .for_each(|fields| reply_collection(fields, call.reply)),
        }
    }
    call.reply.bulk(b"types");
    call.reply.array(kinds.len());
    kinds.iter().for_each(|kind| call.reply.bulk(kind.name().as_bytes()));
    call.reply.bulk(b"clock");
    call.reply.bulk(entry.context().to_text(&|actor| call.views.node_of(actor)).as_bytes());
    call.reply.bulk(b"context");
    let token = call.views.token_signer().sign(key, entry.context());
    call.reply.bulk(token.as_bytes());
}

/// Replies with a whole collection: a hash as a map, a set or list as an array, a sorted set as
/// an array of member-score pairs, and a stream as XRANGE does.
fn reply_collection(fields: &CollectionView<'_>, reply: &mut Reply) {
    match fields.kind() {
        ValueKind::Stream => return reply_all_entries(StreamView::of(fields), reply),
        ValueKind::Hash => reply.map(fields.len()),
        _ => reply.array(fields.len()),
    }
    for element in fields.iter() {
        match fields.kind() {
            ValueKind::Hash => {
                reply.bulk(&element.name);
                reply.bulk(&element.value);
            }
            ValueKind::Zset => {
                reply.array(2);
                reply.bulk(&element.name);
                reply.double(element.score);
            }
            ValueKind::Set => reply.bulk(&element.name),
            _ => reply.bulk(&element.value),
        }
    }
}

/// `KV.CLOCK key`.
pub fn clock(call: &mut CommandContext<'_, '_>) {
    let entry = call.views.history(call.args[1]).unwrap_or_default();
    call.reply.bulk(entry.context().to_text(&|actor| call.views.node_of(actor)).as_bytes());
}

/// Rejects a write by context token to a key of level `linear`.
pub(super) fn check_level<'a>(call: &CommandContext<'a, '_>) -> Result<(), CommandError<'a>> {
    match call.views.allows_siblings() {
        true => Ok(()),
        false => Err(CommandError::Custom(
            "ERR keys of level linear have no siblings: use SET or DEL, with WATCH if needed",
        )),
    }
}

/// `KV.SET key value [CONTEXT token] [JSON] [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`.
pub fn set(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        check_level(call)?;
        let (key, value) = (call.args[1], call.args[2]);
        let options = Options::parse(&call.args[3..], OptionsDialect::KvSet)?;
        let expire = options.expire(call.now, "kv.set")?;
        let context = match options.context {
            Some(token) => call.views.token_signer().verify(key, token)?,
            None => CausalContext::new(),
        };
        if options.has_condition() && options.blocks_write(call.views.view(key).is_some()) {
            call.reply.null();
            return Ok(());
        }
        let (value, events) = match options.is_document.then(|| compact_text(value)) {
            None => (Cow::Borrowed(value), set_events(expire)),
            Some(Ok(text)) if matches!(expire, Expire::At(_)) => (text.into(), JSON_SET_EXPIRE),
            Some(Ok(text)) => (text.into(), JSON_SET),
            Some(Err(why)) => {
                call.reply.error(format!("ERR {why}"));
                return Ok(());
            }
        };
        let seen =
            ContextWrite { context, put: Some((value, expire)), is_document: options.is_document };
        call.mutations.push((key, Mutation::WithContext(Box::new(seen)), events));
        call.reply.ok();
        Ok(())
    });
}

/// `KV.DEL key CONTEXT token`: replies 1 if a value was removed.
pub fn del(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        check_level(call)?;
        let (key, token) = (call.args[1], call.args[3]);
        if !is_keyword(call.args[2], "CONTEXT") {
            return Err(CommandError::Syntax);
        }
        let context = call.views.token_signer().verify(key, token)?;
        let entry = call.views.history(key).unwrap_or_default();
        let exists = entry.view(call.now).is_some() && entry.has_value_seen_by(&context);
        // If the token covers writes that this replica has not received, record it anyway, so that
        // they are not resurrected when they arrive.
        if exists || !entry.context().descends(&context) {
            let seen = ContextWrite { context, put: None, is_document: false };
            let events = if exists { DEL } else { NO_EVENTS };
            call.mutations.push((key, Mutation::WithContext(Box::new(seen)), events));
        }
        call.reply.integer(i64::from(exists));
        Ok(())
    });
}

/// `KV.COMPARE token1 token2`. `signer` verifies this cluster's tokens.
pub fn compare(signer: TokenSigner, args: &[&[u8]], reply: &mut Reply) {
    match signer.compare(args[1], args[2]) {
        Ok(relation) => reply.simple(match relation {
            CausalRelation::Equal => "equal",
            CausalRelation::Descends => "descends",
            CausalRelation::Precedes => "precedes",
            CausalRelation::Concurrent => "concurrent",
        }),
        Err(error) => reply.error(CommandError::from(error).line()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use crate::spec::CommandFn;
    use crate::tests::model::invoke;
    use kvorum_base::hash::HashSeed;
    use kvorum_base::id::{Actor, Boot, NodeId};
    use kvorum_base::limits::SIBLINGS_MAX;
    use kvorum_base::time::{Dot, UnixMs};
    use kvorum_resp::reply::Protocol;
    use kvorum_value::apply::ApplyError;
    use kvorum_value::entry::Entry;
    use kvorum_value::mutation::Edit;
    use kvorum_value::view::{KeyReader, KeyView};

    use super::*;

    const SEED: HashSeed = HashSeed(11);

    /// One replica's keys.
    #[derive(Clone)]
    struct Replica {
        node: u16,
        now: UnixMs,
        keys: HashMap<Vec<u8>, Entry>,
    }

    impl KeyReader for Replica {
        fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
            self.keys.get(key)?.view(self.now)
        }

        fn history(&self, key: &[u8]) -> Option<Entry> {
            self.keys.get(key).cloned()
        }

        fn token_signer(&self) -> TokenSigner {
            TokenSigner::new(SEED)
        }
    }

    fn handler_for(name: &str) -> CommandFn {
        match name {
            "KV.GET" => get,
            "KV.SET" => set,
            "KV.DEL" => del,
            "KV.CLOCK" => clock,
            "GET" => crate::string::get,
            "SET" => crate::string::set,
            "DEL" => crate::key::del_part,
            name => match crate::table::lookup(name.as_bytes()).map(|spec| spec.run) {
                Some(crate::spec::ExecKind::Slot(handler)) => handler,
                _ => panic!("no {name}"),
            },
        }
    }

    impl Replica {
        fn new(node: u16) -> Replica {
            Replica { node, now: UnixMs(1_000_000), keys: HashMap::new() }
        }

        /// Runs a space-separated command line and applies its mutations.
        fn execute(&mut self, words: &str) -> String {
            let args: Vec<&[u8]> = words.split(' ').map(str::as_bytes).collect();
            let name = words.split(' ').next().expect("a name");
            let (reply, changes) =
                invoke(self, self.now, Protocol::Resp2, handler_for(name), &args);
            let mut rejected = None;
            for (key, change) in changes {
                rejected = self.apply_mutation(key, &change);
            }
            match rejected {
                Some(error) => format!("-{error}"),
                None => String::from_utf8(reply).expect("text").replace("\r\n", " "),
            }
        }

        fn apply_mutation(&mut self, key: &[u8], change: &Mutation<'_>) -> Option<ApplyError> {
            let entry = self.keys.entry(key.to_vec()).or_default();
            let seen = match change {
                Mutation::WithContext(seen) => seen.context.hlc_max(),
                _ => entry.hlc_max(),
            };
            let hlc = entry.hlc_max().max(seen).next(self.now);
            let dot = Dot::new(hlc, Actor::new(NodeId(self.node), Boot(1)));
            entry.apply(change, dot, self.now).err()
        }

        fn values(&self, key: &str) -> Vec<String> {
            let Some(entry) = self.keys.get(key.as_bytes()) else { return vec![] };
            let text = |body: kvorum_value::view::ViewValue<'_>| {
                String::from_utf8(body.string().into_owned()).expect("text")
            };
            entry.values(self.now).into_iter().map(text).collect()
        }

        fn token(&self, key: &str) -> String {
            let entry = self.history(key.as_bytes()).unwrap_or_default();
            TokenSigner::new(SEED).sign(key.as_bytes(), entry.context())
        }

        fn merge_from(&mut self, other: &Replica) {
            for (key, entry) in &other.keys {
                self.keys.entry(key.clone()).or_default().merge(entry);
            }
        }
    }

    #[test]
    fn kv_get_returns_values_types_clock_and_token() {
        let mut node = Replica::new(1);
        node.execute("KV.SET k A");
        node.execute("KV.SET k B");
        let token = node.token("k");
        let reply = node.execute("KV.GET k");
        let expected = format!(
            "*8 $6 values *2 $1 A $1 B $5 types *1 $6 string $5 clock $9 D([n1,2]) $7 context \
             ${} {token} ",
            token.len()
        );
        assert_eq!(reply, expected);
        assert_eq!(node.execute("KV.CLOCK k"), "$9 D([n1,2]) ");
        assert_eq!(node.execute("GET k"), "$1 B ");
    }

    #[test]
    fn missing_key_yields_usable_token() {
        let mut node = Replica::new(1);
        let token = node.token("k");
        let reply = node.execute("KV.GET k");
        assert!(reply.starts_with("*8 $6 values *0 $5 types *0 $5 clock $3 D() "), "{reply}");
        assert!(reply.contains(&token));
        assert_eq!(node.execute(&format!("KV.SET k v CONTEXT {token}")), "+OK ");
        assert_eq!(node.execute(&format!("KV.SET k w CONTEXT {token}")), "+OK ");
        assert_eq!(node.values("k"), ["v", "w"]);
        assert_eq!(node.execute(&format!("KV.DEL k CONTEXT {token}")), ":0 ");
        assert_eq!(node.values("k"), ["v", "w"]);
    }

    #[test]
    fn token_covers_expired_value() {
        let mut node = Replica::new(1);
        node.execute("KV.SET k v PX 10");
        node.now = UnixMs(node.now.0 + 10);
        assert!(node.execute("KV.GET k").starts_with("*8 $6 values *0 $5 types *0 $5 clock $9 "));
        let token = node.token("k");
        assert_eq!(node.execute(&format!("KV.DEL k CONTEXT {token}")), ":0 ");
        assert_eq!(node.execute(&format!("KV.SET k w KEEPTTL CONTEXT {token}")), "+OK ");
        assert_eq!(node.values("k"), ["w"]);
    }

    /// Five concurrent writers each give the key a different type.
    #[test]
    fn kv_get_returns_collections_as_siblings() {
        let mut nodes = [1, 2, 3, 4, 5].map(Replica::new);
        nodes[0].execute("KV.SET k text");
        nodes[1].execute("HSET k f v");
        nodes[2].execute("SADD k m");
        let score = Mutation::edit(ValueKind::Zset, [Edit::score(&b"z"[..], 1.5)]);
        assert_eq!(nodes[3].apply_mutation(b"k", &score), None);
        let pushes = [&b"one"[..], b"two"].map(|value| Edit::PushRight(Cow::Borrowed(value)));
        assert_eq!(nodes[4].apply_mutation(b"k", &Mutation::edit(ValueKind::List, pushes)), None);
        for (node, values) in [
            (1, "*1 *2 $1 f $1 v $5 types *1 $4 hash "),
            (2, "*1 *1 $1 m $5 types *1 $3 set "),
            (3, "*1 *1 *2 $1 z $3 1.5 $5 types *1 $4 zset "),
            (4, "*1 *2 $3 one $3 two $5 types *1 $4 list "),
        ] {
            let reply = nodes[node].execute("KV.GET k");
            assert!(reply.starts_with(&format!("*8 $6 values {values}$5 clock ")), "{reply}");
        }
        let mut all = nodes[0].clone();
        nodes[1..].iter().for_each(|other| all.merge_from(other));
        // All writes share a millisecond, so the actor breaks the tie and the list is visible.
        let values = "*5 $4 text *2 $1 f $1 v *1 $1 m *1 *2 $1 z $3 1.5 *2 $3 one $3 two";
        let types = "*5 $6 string $4 hash $3 set $4 zset $4 list";
        let reply = all.execute("KV.GET k");
        assert!(reply.starts_with(&format!("*8 $6 values {values} $5 types {types} ")), "{reply}");
        let args: [&[u8]; 2] = [b"KV.GET", b"k"];
        let (reply, _) = invoke(&all, all.now, Protocol::Resp3, get, &args);
        let reply = String::from_utf8(reply).expect("text").replace("\r\n", " ");
        let values = "*5 $4 text %1 $1 f $1 v *1 $1 m *1 *2 $1 z ,1.5 *2 $3 one $3 two";
        assert!(reply.starts_with(&format!("%4 $6 values {values} $5 types {types} ")), "{reply}");
        // The next write to the visible type removes the siblings that it has observed.
        let push = Edit::PushRight(Cow::Borrowed(&b"three"[..]));
        assert_eq!(all.apply_mutation(b"k", &Mutation::edit(ValueKind::List, [push])), None);
        let reply = all.execute("KV.GET k");
        let rest = "*1 *3 $3 one $3 two $5 three $5 types *1 $4 list $5 clock ";
        assert!(reply.starts_with(&format!("*8 $6 values {rest}")), "{reply}");
        let token = all.token("k");
        assert_eq!(all.execute(&format!("KV.SET k new CONTEXT {token}")), "+OK ");
        assert!(
            all.execute("KV.GET k").starts_with("*8 $6 values *1 $3 new $5 types *1 $6 string ")
        );
    }

    #[test]
    fn kv_set_honors_conditions_and_ttl_options() {
        let mut node = Replica::new(1);
        assert_eq!(node.execute("KV.SET k v XX"), "$-1 ");
        assert_eq!(node.execute("KV.SET k v NX EX 100"), "+OK ");
        let token = node.token("k");
        assert_eq!(node.execute(&format!("KV.SET k w CONTEXT {token} NX")), "$-1 ");
        assert_eq!(
            node.execute(
                &format!("kv.set k w keepttl context {token} xx").replace("kv.set", "KV.SET")
            ),
            "+OK "
        );
        let view = node.view(b"k").expect("the key exists");
        assert_eq!(view.expire_at, Some(UnixMs(1_100_000)));
        for rejected in ["GET", "NX XX", "EX", "EX 1 KEEPTTL", "CONTEXT", "PERSIST"] {
            assert_eq!(node.execute(&format!("KV.SET k v {rejected}")), "-ERR syntax error ");
        }
        let twice = format!("KV.SET k v CONTEXT {token} CONTEXT {token}");
        assert_eq!(node.execute(&twice), "-ERR syntax error ");
        let never = node.execute("KV.SET k v EX 0");
        assert_eq!(never, "-ERR invalid expire time in 'kv.set' command ");
        assert_eq!(node.execute(&format!("KV.DEL k SEEN {token}")), "-ERR syntax error ");
    }

    #[test]
    fn foreign_or_malformed_token_is_rejected() {
        let mut node = Replica::new(1);
        node.execute("SET k v");
        node.execute("SET j v");
        let other = node.token("j");
        for command in ["KV.SET k v CONTEXT", "KV.DEL k CONTEXT"] {
            let reply = node.execute(&format!("{command} {other}"));
            assert_eq!(reply, "-ERR the context token is of another key ");
            for bad in ["x", "D([n1,1])", &other[1..]] {
                let reply = node.execute(&format!("{command} {bad}"));
                assert!(reply.starts_with("-ERR this is no context token"), "{reply}");
            }
        }
    }

    #[test]
    fn kv_compare_reports_causal_relation() {
        let mut node = Replica::new(1);
        let (nothing, mut other) = (node.token("k"), node.clone());
        other.node = 2;
        node.execute("SET k a");
        other.execute("SET k b");
        let (one, two) = (node.token("k"), other.token("k"));
        node.merge_from(&other);
        let both = node.token("k");
        let compared = |first: &str, second: &str| {
            let mut reply = Reply::new(Protocol::Resp2);
            let args: [&[u8]; 3] = [b"KV.COMPARE", first.as_bytes(), second.as_bytes()];
            compare(TokenSigner::new(SEED), &args, &mut reply);
            String::from_utf8(reply.bytes.to_vec()).expect("text")
        };
        assert_eq!(compared(&one, &two), "+concurrent\r\n");
        assert_eq!(compared(&both, &two), "+descends\r\n");
        assert_eq!(compared(&nothing, &two), "+precedes\r\n");
        assert_eq!(compared(&both, &both), "+equal\r\n");
        let foreign = compared(&node.token("j"), &both);
        assert_eq!(foreign, "-ERR the context token is of another key\r\n");
        assert!(compared("", &both).starts_with("-ERR this is no context token"));
    }

    #[test]
    fn sibling_limit_rejects_writes_until_resolved() {
        let mut node = Replica::new(1);
        for number in 0..SIBLINGS_MAX {
            assert_eq!(node.execute(&format!("KV.SET k {number}")), "+OK ");
        }
        assert!(node.execute("KV.SET k more").starts_with("-TOOMANYSIBLINGS "));
        assert_eq!(node.values("k").len(), SIBLINGS_MAX);
        let put = Some((b"restored"[..].into(), kvorum_value::mutation::Expire::Clear));
        let write = ContextWrite { context: Default::default(), put, is_document: false };
        let entry = node.keys.get_mut(&b"k"[..]).unwrap();
        let dot = Dot::new(entry.hlc_max().next(node.now), Actor::RESTORE);
        entry.apply(&Mutation::WithContext(write.into()), dot, node.now).unwrap();
        assert_eq!(node.values("k").len(), SIBLINGS_MAX + 1, "a restore has no limit");
        let token = node.token("k");
        assert_eq!(node.execute(&format!("KV.SET k one CONTEXT {token}")), "+OK ");
        assert_eq!(node.values("k"), ["one"]);
    }

    proptest! {
        /// For any history of writes and merges on three replicas, a write with a token removes
        /// everything that the token's replica held and nothing else. The replicas converge in any
        /// merge order.
        #[test]
        fn write_with_token_removes_exactly_observed_values(
            steps in vec((0usize..3, 0usize..3, 0u8..6), 0..20),
            (reader, writer, deletes) in (0usize..3, 0usize..3, any::<bool>()),
            later in vec((0usize..3, 0usize..3, 0u8..3), 0..8),
            order in Just([(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)]).prop_shuffle(),
        ) {
            let mut replicas = [1, 2, 3].map(Replica::new);
            let mut count = 0;
            for (at, from, what) in steps {
                count += 1;
                let token = replicas[from].token("k");
                match what {
                    0 => replicas[at].execute(&format!("SET k {count}")),
                    1 => replicas[at].execute(&format!("KV.SET k {count}")),
                    2 => replicas[at].execute(&format!("KV.SET k {count} CONTEXT {token}")),
                    3 => replicas[at].execute("DEL k"),
                    _ => {
                        let other = replicas[from].clone();
                        replicas[at].merge_from(&other);
                        String::new()
                    }
                };
            }
            let (token, seen) = (replicas[reader].token("k"), replicas[reader].clone());
            for (at, from, what) in later {
                count += 1;
                match what {
                    0 => { replicas[at].execute(&format!("KV.SET k {count}")); }
                    _ => { let other = replicas[from].clone(); replicas[at].merge_from(&other); }
                }
            }
            let mut unresolved = replicas[0].clone();
            replicas.iter().for_each(|other| unresolved.merge_from(other));
            let command = if deletes { "KV.DEL k" } else { "KV.SET k new" };
            replicas[writer].execute(&format!("{command} CONTEXT {token}"));
            for _ in 0..2 {
                for (to, from) in order {
                    let other = replicas[from].clone();
                    replicas[to].merge_from(&other);
                }
            }
            let gone = seen.values("k");
            let mut left = unresolved.values("k");
            left.retain(|value| !gone.contains(value));
            left.extend((!deletes).then(|| "new".to_owned()));
            let mut ends = replicas.each_ref().map(|replica| replica.values("k"));
            ends.iter_mut().for_each(|values| values.sort());
            left.sort();
            prop_assert_eq!(&ends, &[left.clone(), left.clone(), left]);
        }
    }
}
