//! Tests of the sorted set commands: their mutations, replies that changed between Redis 7.0 and
//! 7.2, and concurrent increments.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use crate::spec::{ExecKind, Spec};
use crate::table;
use crate::tests::model::{Model, handler_for, invoke, invoke_with_random, run, split_args};
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_resp::double;
use kvorum_resp::reply::Protocol;
use kvorum_value::element::Element;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Amount, Edit, Mutation};
use kvorum_value::view::{KeyReader, KeyView, ValueKind};

/// Runs a command line and returns its reply with line ends replaced by spaces.
fn reply_line(model: &mut Model, line: &str) -> String {
    run(model, line).replace("\r\n", " ").trim_end().to_owned()
}

/// `z` = {a: 1, b: 2, c: 3}, `o` = {only: 7}, `set` = {a, x}, and the string `s`.
fn populated_model() -> Model {
    let mut model = Model::new();
    for line in ["ZADD z 1 a 2 b 3 c", "ZADD o 7 only", "SADD set a x", "SET s text"] {
        run(&mut model, line);
    }
    model
}

fn edit(list: impl IntoIterator<Item = Edit<'static>>) -> Mutation<'static> {
    Mutation::edit(ValueKind::Zset, list)
}

fn score(name: &'static str, score: f64) -> Edit<'static> {
    Edit::score(name.as_bytes(), score)
}

fn add(name: &'static str, hi: f64, lo: f64) -> Edit<'static> {
    Edit::Add { name: name.as_bytes().into(), amount: Amount::Float(hi, lo) }
}

fn remove(name: &'static str) -> Edit<'static> {
    Edit::remove(name.as_bytes())
}

fn new_zset(members: &[(&'static str, f64)]) -> Mutation<'static> {
    let scored = |(name, score): &(&'static str, f64)| Element::scored(name.as_bytes(), *score);
    Mutation::create(ValueKind::Zset, None, members.iter().map(scored).collect())
}

/// A request, its exact reply and its mutations.
type Case = (&'static str, &'static str, Vec<(&'static str, Mutation<'static>)>);

fn check(cases: Vec<Case>) {
    let model = populated_model();
    for (line, reply, changes) in cases {
        let request = split_args(line);
        let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let (actual, mut changed) =
            invoke(&model, model.now, model.protocol, handler_for(line), &request);
        assert_eq!(String::from_utf8_lossy(&actual), reply, "{line}");
        for (_, change) in &mut changed {
            // The members of a new sorted set come in any order.
            if let Mutation::Create(new) = change {
                new.elements.sort_by(|a, b| a.score.total_cmp(&b.score).then(a.name.cmp(&b.name)));
            }
        }
        let expected: Vec<(&[u8], Mutation<'_>)> =
            changes.into_iter().map(|(key, change)| (key.as_bytes(), change)).collect();
        assert_eq!(changed, expected, "{line}");
    }
}

#[test]
fn writes_produce_expected_mutations() {
    let inf = f64::INFINITY;
    check(vec![
        ("ZADD z 5 d", ":1\r\n", vec![("z", edit([score("d", 5.0)]))]),
        // Still a write, so that the member survives a concurrent removal.
        ("ZADD z 1 a", ":0\r\n", vec![("z", edit([score("a", 1.0)]))]),
        ("ZADD z CH 4 a 4 a", ":1\r\n", vec![("z", edit([score("a", 4.0), score("a", 4.0)]))]),
        ("ZADD z -0 d", ":1\r\n", vec![("z", edit([score("d", 0.0)]))]),
        ("ZADD z NX 9 a", ":0\r\n", vec![]),
        ("ZADD z NX 9 a 9 d", ":1\r\n", vec![("z", edit([score("d", 9.0)]))]),
        ("ZADD z XX 9 d", ":0\r\n", vec![]),
        ("ZADD z GT 1 a", ":0\r\n", vec![]),
        (
            "ZADD z GT CH 2 a 3 a 2 a",
            ":2\r\n",
            vec![("z", edit([score("a", 2.0), score("a", 3.0)]))],
        ),
        ("ZADD none XX 9 d", ":0\r\n", vec![]),
        ("ZADD z INCR XX 9 d", "$-1\r\n", vec![]),
        ("ZADD z INCR 1.5 a", "$3\r\n2.5\r\n", vec![("z", edit([add("a", 1.5, 0.0)]))]),
        ("ZADD z INCR LT 1 a", "$-1\r\n", vec![]),
        ("ZINCRBY z -2 c", "$1\r\n1\r\n", vec![("z", edit([add("c", -2.0, 0.0)]))]),
        ("ZINCRBY z 0 c", "$1\r\n3\r\n", vec![("z", edit([add("c", 0.0, 0.0)]))]),
        ("ZINCRBY none 4 m", "$1\r\n4\r\n", vec![("none", edit([add("m", 4.0, 0.0)]))]),
        ("ZINCRBY none -0 m", "$2\r\n-0\r\n", vec![("none", edit([add("m", 0.0, 0.0)]))]),
        ("ZINCRBY z inf a", "$3\r\ninf\r\n", vec![("z", edit([score("a", inf)]))]),
        ("ZINCRBY z 1.5e308 a", "$8\r\n1.5e+308\r\n", vec![("z", edit([score("a", 1.5e308)]))]),
        // The recorded increment is the change in the rounded sum.
        ("ZINCRBY z 1e-17 a", "$1\r\n1\r\n", vec![("z", edit([add("a", 0.0, 0.0)]))]),
        ("ZINCRBY z 0.1 c", "$3\r\n3.1\r\n", vec![("z", edit([add("c", 3.1 - 3.0, 0.0)]))]),
        ("ZREM z a none c a", ":2\r\n", vec![("z", edit([remove("a"), remove("c")]))]),
        ("ZREM z none", ":0\r\n", vec![]),
        ("ZREMRANGEBYRANK z 0 1", ":2\r\n", vec![("z", edit([remove("a"), remove("b")]))]),
        ("ZREMRANGEBYRANK z 0 -1", ":3\r\n", vec![("z", Mutation::Delete)]),
        ("ZREMRANGEBYSCORE z (1 2", ":1\r\n", vec![("z", edit([remove("b")]))]),
        ("ZREMRANGEBYSCORE z 7 8", ":0\r\n", vec![]),
        ("ZREMRANGEBYLEX o [only +", ":1\r\n", vec![("o", Mutation::Delete)]),
    ]);
}

#[test]
fn pops_and_stores_produce_expected_mutations() {
    let nothing = "*-1\r\n";
    check(vec![
        ("ZPOPMIN z", "*2\r\n$1\r\na\r\n$1\r\n1\r\n", vec![("z", edit([remove("a")]))]),
        ("ZPOPMAX o 9", "*2\r\n$4\r\nonly\r\n$1\r\n7\r\n", vec![("o", Mutation::Delete)]),
        ("ZPOPMIN z 0", "*0\r\n", vec![]),
        ("ZPOPMIN none", "*0\r\n", vec![]),
        (
            "ZMPOP 2 none z MAX COUNT 1",
            "*2\r\n$1\r\nz\r\n*1\r\n*2\r\n$1\r\nc\r\n$1\r\n3\r\n",
            vec![("z", edit([remove("c")]))],
        ),
        ("ZMPOP 1 none MIN", nothing, vec![]),
        (
            "BZPOPMIN none z 0",
            "*3\r\n$1\r\nz\r\n$1\r\na\r\n$1\r\n1\r\n",
            vec![("z", edit([remove("a")]))],
        ),
        (
            "BZPOPMAX o z 1.5",
            "*3\r\n$1\r\no\r\n$4\r\nonly\r\n$1\r\n7\r\n",
            vec![("o", Mutation::Delete)],
        ),
        ("BZPOPMIN none other 0", nothing, vec![]),
        (
            "BZMPOP 0.01 2 none z MIN COUNT 2",
            "*2\r\n$1\r\nz\r\n*2\r\n*2\r\n$1\r\na\r\n$1\r\n1\r\n*2\r\n$1\r\nb\r\n$1\r\n2\r\n",
            vec![("z", edit([remove("a"), remove("b")]))],
        ),
        ("BZMPOP 0 1 none MAX", nothing, vec![]),
        ("ZRANGESTORE none z 0 0", ":1\r\n", vec![("none", new_zset(&[("a", 1.0)]))]),
        ("ZRANGESTORE s z 9 10", ":0\r\n", vec![("s", Mutation::Delete)]),
        ("ZRANGESTORE none z 9 10", ":0\r\n", vec![]),
        (
            "ZUNIONSTORE none 2 o set",
            ":3\r\n",
            vec![("none", new_zset(&[("a", 1.0), ("x", 1.0), ("only", 7.0)]))],
        ),
        ("ZINTERSTORE z 2 z set", ":1\r\n", vec![("z", new_zset(&[("a", 2.0)]))]),
        ("ZINTERSTORE s 2 z o", ":0\r\n", vec![("s", Mutation::Delete)]),
        ("ZINTERSTORE none 2 z o", ":0\r\n", vec![]),
        ("ZDIFFSTORE set 2 set z", ":1\r\n", vec![("set", new_zset(&[("x", 1.0)]))]),
        ("ZUNIONSTORE none 1 o WEIGHTS -0", ":1\r\n", vec![("none", new_zset(&[("only", 0.0)]))]),
    ]);
}

#[test]
fn blocking_command_errors_match_redis() {
    let not_float = "-ERR timeout is not a float or out of range\r\n";
    let wrong_type = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";
    check(vec![
        ("BZPOPMIN z x", not_float, vec![]),
        ("BZPOPMIN z ''", not_float, vec![]),
        ("BZPOPMAX z -1", "-ERR timeout is negative\r\n", vec![]),
        ("BZPOPMAX z 1e300", "-ERR timeout is out of range\r\n", vec![]),
        ("BZPOPMIN none s z 0", wrong_type, vec![]),
        ("BZPOPMIN s x", not_float, vec![]),
        ("BZMPOP x 0 z MIN", "-ERR numkeys should be greater than 0\r\n", vec![]),
        ("BZMPOP x 1 z MID", "-ERR syntax error\r\n", vec![]),
        ("BZMPOP x 1 z MIN", not_float, vec![]),
        ("BZMPOP 0 1 z MIN COUNT 0", "-ERR count should be greater than 0\r\n", vec![]),
        ("BZMPOP 0 2 none s MIN", wrong_type, vec![]),
    ]);
}

#[test]
fn scores_are_printed_as_redis_7_2_prints_them() {
    let mut model = Model::new();
    run(&mut model, "ZADD z 3.1 a 1e17 b -1e-7 c 0x1.8p1 d");
    assert_eq!(reply_line(&mut model, "ZSCORE z a"), "$3 3.1");
    assert_eq!(reply_line(&mut model, "ZSCORE z b"), "$18 100000000000000000");
    assert_eq!(reply_line(&mut model, "ZINCRBY z 0.1 none"), "$3 0.1");
    assert_eq!(reply_line(&mut model, "ZINCRBY z 0.2 none"), "$19 0.30000000000000004");
    assert_eq!(reply_line(&mut model, "ZINCRBY z 0.3 none"), "$18 0.6000000000000001");
    assert_eq!(reply_line(&mut model, "ZSCORE z none"), "$18 0.6000000000000001");
    model.protocol = Protocol::Resp3;
    assert_eq!(reply_line(&mut model, "ZMSCORE z c d"), "*2 ,-1e-7 ,3");
    assert_eq!(reply_line(&mut model, "ZPOPMIN z 1"), "*1 *2 $1 c ,-1e-7");
    assert_eq!(reply_line(&mut model, "ZSCAN z 0 MATCH a"), "*2 $1 0 *2 $1 a $3 3.1");
}

#[test]
fn zrank_withscore_returns_rank_and_score() {
    let mut model = populated_model();
    for (line, resp2, resp3) in [
        ("ZRANK z b WITHSCORE", "*2 :1 $1 2", "*2 :1 ,2"),
        ("ZREVRANK z a withscore", "*2 :2 $1 1", "*2 :2 ,1"),
        ("ZRANK z none WITHSCORE", "*-1", "_"),
        ("ZREVRANK none a WITHSCORE", "*-1", "_"),
        ("ZRANK z b WITHSCORES", "-ERR syntax error", "-ERR syntax error"),
        (
            "ZRANK s b WITHSCORE x",
            "-ERR wrong number of arguments for 'zrank' command",
            "-ERR wrong number of arguments for 'zrank' command",
        ),
    ] {
        model.protocol = Protocol::Resp2;
        assert_eq!(reply_line(&mut model, line), resp2, "{line}");
        model.protocol = Protocol::Resp3;
        assert_eq!(reply_line(&mut model, line), resp3, "{line}");
    }
}

#[test]
fn zrandmember_samples_all_members() {
    let model = populated_model();
    let draw = |line: &str, random| {
        let request = split_args(line);
        let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let (reply, changes) = invoke_with_random(
            &model,
            model.now,
            random,
            Protocol::Resp2,
            handler_for(line),
            &request,
        );
        assert!(changes.is_empty());
        String::from_utf8(reply).expect("text")
    };
    let (mut single, mut pairs) = (BTreeSet::new(), BTreeSet::new());
    for random in 0..200 {
        single.insert(draw("ZRANDMEMBER z", random));
        pairs.insert(draw("ZRANDMEMBER z 2 WITHSCORES", random));
        assert_eq!(draw("ZRANDMEMBER z -50", random).matches('$').count(), 50);
        assert_eq!(draw("ZRANDMEMBER z 50", random).matches('$').count(), 3);
    }
    assert_eq!((single.len(), pairs.len()), (3, 3), "{single:?} {pairs:?}");
    assert_eq!(draw("ZRANDMEMBER z -99999999", 4), "-ERR value is out of range\r\n");
}

#[test]
fn zscan_returns_every_member_with_its_score() {
    let mut model = Model::new();
    for nth in 0..500 {
        run(&mut model, &format!("ZADD z {nth} m{nth}"));
    }
    let (mut cursor, mut seen) = ("0".to_owned(), BTreeSet::new());
    loop {
        let reply = reply_line(&mut model, &format!("ZSCAN z {cursor} COUNT 7 MATCH m*"));
        let texts: Vec<&str> =
            reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect();
        for pair in texts[1..].chunks(2) {
            assert_eq!(pair[0], format!("m{}", pair[1]));
            seen.insert(pair[0].to_owned());
        }
        cursor = texts[0].to_owned();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(seen.len(), 500);
}

/// The node runs such a request against an empty view and relies on it failing.
#[test]
fn invalid_numkeys_fails_before_keys_are_read() {
    // The session validates `numkeys` of scripts.
    let is_keyed =
        |spec: &&Spec| spec.keys.numkeys_index != 0 && !matches!(spec.run, ExecKind::Session(_));
    let specs = table::specs().iter().filter(is_keyed);
    let mut tried = 0;
    for spec in specs {
        let ExecKind::Slot(handler) = spec.run else { panic!("{}", spec.name) };
        for number in ["0", "-1", "x", "", "9", "9223372036854775807", "1x"] {
            let mut request: Vec<&[u8]> = vec![b"1"; spec.arity.unsigned_abs() as usize + 1];
            request[spec.keys.numkeys_index as usize] = number.as_bytes();
            assert!(spec.key_positions(&request).is_err(), "{} {number}", spec.name);
            let (reply, _) =
                invoke(&populated_model(), UnixMs(1), Protocol::Resp2, handler, &request);
            assert_eq!(reply[0], b'-', "{} {number}", spec.name);
            tried += 1;
        }
    }
    assert!(tried >= 8 * 7);
}

/// One replica's only key.
#[derive(Clone)]
struct Replica {
    actor: u32,
    hlc: u64,
    entry: Entry,
}

const NOW: UnixMs = UnixMs(1_000);

impl KeyReader for Replica {
    fn view(&self, _: &[u8]) -> Option<KeyView<'_>> {
        self.entry.view(NOW)
    }
}

impl Replica {
    fn new(actor: u32) -> Replica {
        Replica { actor, hlc: 1, entry: Entry::new() }
    }

    fn execute(&mut self, line: &str) -> String {
        let request = split_args(line);
        let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
        let (reply, changes) = invoke(self, NOW, Protocol::Resp3, handler_for(line), &request);
        let changes: Vec<Mutation<'_>> = changes.into_iter().map(|(_, change)| change).collect();
        for change in changes {
            self.hlc += 100;
            let dot = Dot::new(Hlc(self.hlc), Actor(self.actor));
            self.entry.apply(&change, dot, NOW).expect("room");
        }
        String::from_utf8(reply).expect("text")
    }

    fn merge_from(&mut self, other: &Replica) {
        self.entry.merge(&other.entry);
        self.hlc = self.hlc.max(other.hlc);
    }
}

fn double_reply(score: f64) -> String {
    format!(",{}\r\n", String::from_utf8_lossy(&double::format(score)))
}

proptest! {
    /// On one replica, increments match Redis digit for digit and reads agree with the replies.
    /// After a merge, the increments of both replicas add up.
    #[test]
    fn increments_round_as_redis_does_and_add_up(
        start in proptest::option::of(-100_000i32..100_000),
        steps in vec((any::<bool>(), -100_000i32..100_000, -3i32..4), 1..40),
    ) {
        let (mut a, mut b) = (Replica::new(1), Replica::new(2));
        let base = start.map_or(0.0, |start| f64::from(start) / 7.0);
        if start.is_some() {
            a.execute(&format!("ZADD z {base} m"));
            b.merge_from(&a);
        }
        let mut sums = [base, base];
        for (is_b, mantissa, scale) in steps {
            let amount = f64::from(mantissa) * 10f64.powi(scale);
            let (replica, sum) = if is_b { (&mut b, &mut sums[1]) } else { (&mut a, &mut sums[0]) };
            *sum += amount;
            prop_assert_eq!(replica.execute(&format!("ZINCRBY z {amount} m")), double_reply(*sum));
            prop_assert_eq!(replica.execute("ZSCORE z m"), double_reply(*sum));
        }
        let before = a.clone();
        a.merge_from(&b);
        b.merge_from(&before);
        prop_assert_eq!(&a.entry, &b.entry);
        let merged: f64 = a.execute("ZSCORE z m")[1..].trim_end().parse().expect("a score");
        let expected = sums[0] + (sums[1] - base);
        prop_assert!((merged - expected).abs() <= 1e-14 * (sums[0].abs() + sums[1].abs() + base.abs()));
    }
}

#[test]
fn concurrent_writes_merge_as_specified() {
    let (mut a, mut b) = (Replica::new(1), Replica::new(2));
    a.execute("ZADD z 1 m 5 n 9 gone");
    b.merge_from(&a);
    a.execute("ZINCRBY z 10 m");
    b.execute("ZINCRBY z 100 m");
    a.execute("ZREM z n gone");
    b.execute("ZADD z 5 n");
    b.execute("ZADD z 7 new");
    let before = a.clone();
    a.merge_from(&b);
    b.merge_from(&before);
    assert_eq!(a.entry, b.entry);
    let all = "*3\r\n*2\r\n$1\r\nn\r\n,5\r\n*2\r\n$3\r\nnew\r\n,7\r\n*2\r\n$1\r\nm\r\n,111\r\n";
    assert_eq!(a.execute("ZRANGE z 0 -1 WITHSCORES"), all);
    // Assigning a score discards increments to the previous score, even concurrent ones.
    a.execute("ZADD z 1000 m");
    b.execute("ZINCRBY z 4 m");
    a.merge_from(&b);
    assert_eq!(a.execute("ZSCORE z m"), ",1000\r\n");
}
