//! An in-memory model keyspace for tests: one map, one clock, whole commands.
//!
//! It applies mutations in the simplest possible way, so that a command's mutations can be checked
//! by what clients see afterwards.

use std::borrow::Cow;
use std::collections::HashMap;

use smallvec::SmallVec;

use crate::key::object;
use crate::spec;
use crate::spec::event::KeyMutation;
use crate::spec::{CommandContext, CommandFn};
use crate::table;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::collection_view::CollectionView;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::element::Element;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Amount, Edit, Expire, Mutation};
use kvorum_value::number::{add_amounts, format_amount, parse_float};
use kvorum_value::view::{ColdMisses, KeyReader, KeyView, ValueKind, ViewValue};

/// Runs a command line and returns its reply as text.
pub(crate) fn run(model: &mut Model, line: &str) -> String {
    let request = split_args(line);
    let request: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
    String::from_utf8(model.run(&request)).expect("text")
}

/// The handler of the command that a line starts with.
pub(crate) fn handler_for(line: &str) -> CommandFn {
    let name = line.split(' ').next().expect("a name");
    match table::lookup(name.as_bytes()).expect("a command").run {
        spec::ExecKind::Slot(handler) => handler,
        _ => panic!("{name} is not a single-slot command"),
    }
}

/// How the model runs a command.
enum ModelExec {
    /// In one piece.
    Whole(CommandFn),
    /// In parts of this many arguments. The replies are summed or collected, or the last one is
    /// used.
    Parts(usize, ModelMerge, CommandFn),
}

#[derive(Clone, Copy)]
enum ModelMerge {
    Sum,
    Array,
    Last,
}

/// Runs a subcommand of a container such as OBJECT, looked up in the command table.
fn run_subcommand(call: &mut CommandContext<'_, '_>) {
    match table::resolve(call.args).map(|spec| spec.run) {
        Ok(spec::ExecKind::Slot(handler)) => handler(call),
        Ok(_) => table::help::write(table::lookup(call.args[0]).expect("a container"), call.reply),
        Err(error) => error.write(call.args, call.reply),
    }
}

fn exec_for(name: &str) -> ModelExec {
    use ModelMerge::{Array, Last, Sum};
    ModelExec::Whole(match name {
        "OBJECT" => run_subcommand,
        "MEMORY" => object::memory_usage,
        _ => match table::lookup(name.as_bytes()).map(|spec| spec.run) {
            Some(spec::ExecKind::Slot(handler)) => handler,
            Some(spec::ExecKind::PerKey { stride, merge, part }) => {
                let gather = match merge {
                    spec::ReplyMerge::Array => Array,
                    spec::ReplyMerge::Sum => Sum,
                    spec::ReplyMerge::Ok => Last,
                };
                return ModelExec::Parts(stride, gather, part);
            }
            _ => panic!("the model has no {name}"),
        },
    })
}

/// Calls a handler and returns its reply and mutations, without applying them. Asserts the
/// invariants of every command: exactly one reply, and no mutation with an error.
pub(crate) fn invoke<'a>(
    views: &dyn KeyReader,
    now: UnixMs,
    protocol: Protocol,
    handler: CommandFn,
    args: &'a [&'a [u8]],
) -> (Vec<u8>, Vec<(&'a [u8], Mutation<'a>)>) {
    invoke_with_random(views, now, 4, protocol, handler, args)
}

/// Shows one key, or all, as if the value were on disk.
struct ColdViews<'v> {
    views: &'v dyn KeyReader,
    only: Option<&'v [u8]>,
    missing: ColdMisses,
}

impl KeyReader for ColdViews<'_> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        let view = self.views.peek(key)?;
        if self.only.is_some_and(|only| only != key) {
            return Some(view);
        }
        let raw_len = view.string_len().unwrap_or(0);
        Some(KeyView {
            value: ViewValue::Cold { raw_len, key: b"", missing: &self.missing },
            ..view
        })
    }
}

/// Like `invoke`, with a given random number. A handler first meets a cold value as an empty one,
/// and must not panic then.
pub(crate) fn invoke_with_random<'a>(
    views: &dyn KeyReader,
    now: UnixMs,
    random: u64,
    protocol: Protocol,
    handler: CommandFn,
    args: &'a [&'a [u8]],
) -> (Vec<u8>, Vec<(&'a [u8], Mutation<'a>)>) {
    let keys = args.iter().copied().take(6).filter(|arg| views.peek(arg).is_some());
    for only in keys.map(Some).chain([None]) {
        let cold = ColdViews { views, only, missing: ColdMisses::default() };
        call_handler(&cold, now, random, protocol, handler, args);
    }
    let (reply, changes) = call_handler(views, now, random, protocol, handler, args);
    assert_eq!(count_replies(&reply), 1, "{reply:?}");
    assert!(reply[0] != b'-' || changes.is_empty(), "an error reply came with mutations");
    (reply, changes)
}

pub(super) fn call_handler<'a>(
    views: &dyn KeyReader,
    now: UnixMs,
    random: u64,
    protocol: Protocol,
    handler: CommandFn,
    args: &'a [&'a [u8]],
) -> (Vec<u8>, Vec<(&'a [u8], Mutation<'a>)>) {
    let mut reply = Reply::new(protocol);
    let (mut changes, mut events) = (SmallVec::<KeyMutation<'a>, 1>::new(), Vec::new());
    let (reply_to, mutations_out) = (&mut reply, &mut changes);
    handler(&mut CommandContext {
        args,
        now,
        random,
        is_in_script: false,
        views,
        reply: reply_to,
        mutations: mutations_out,
        events: &mut events,
    });
    (reply.bytes.to_vec(), changes.into_iter().map(|(key, change, _)| (key, change)).collect())
}

/// The model's value of a key.
#[derive(Clone, PartialEq, Debug)]
struct ModelValue {
    kind: ValueKind,
    value: Vec<u8>,
    /// The elements, if it is a collection.
    elements: Vec<Element<'static>>,
    expire_at: Option<UnixMs>,
}

impl ModelValue {
    fn new(kind: ValueKind) -> ModelValue {
        ModelValue { kind, value: Vec::new(), elements: Vec::new(), expire_at: None }
    }

    fn edit(&mut self, edit: &Edit<'_>) {
        let zset = self.kind == ValueKind::Zset;
        let all = &mut self.elements;
        match edit {
            Edit::Set { name, value, expire_at } => {
                let mut new = Element { expire_at: *expire_at, ..Element::member(name.to_vec()) };
                if zset {
                    new.score = f64::from_le_bytes(value[..].try_into().expect("a score"));
                } else {
                    new.value = Cow::Owned(value.to_vec());
                }
                match all.iter_mut().find(|old| old.name == *name) {
                    Some(old) => *old = new,
                    None => all.push(new),
                }
            }
            Edit::Remove { name } => all.retain(|old| old.name != *name),
            Edit::Add { name, amount } => {
                let old = match all.iter_mut().find(|old| old.name == *name) {
                    Some(old) => old,
                    None => {
                        let value = if zset { Vec::new() } else { b"0".to_vec() };
                        all.push(Element::field(name.to_vec(), value));
                        all.last_mut().expect("just pushed")
                    }
                };
                match amount {
                    Amount::Float(..) if zset => {
                        let sum = add_amounts(Amount::Float(old.score, 0.0), *amount);
                        let Amount::Float(score, _) = sum else {
                            unreachable!("floats add to one")
                        };
                        old.score = score;
                    }
                    _ => old.value = Cow::Owned(incremented(&old.value, *amount)),
                }
            }
            Edit::PushLeft(value) => all.insert(0, Element::item(value.to_vec())),
            Edit::PushRight(value) => all.push(Element::item(value.to_vec())),
            Edit::Insert { index, value } => {
                all.insert(*index.min(&all.len()), Element::item(value.to_vec()));
            }
            Edit::SetAt { index, value } => all[*index] = Element::item(value.to_vec()),
            Edit::RemoveRange { index, count } => {
                if zset {
                    all.sort_by(kvorum_value::collection_view::compare_by_score);
                }
                all.drain(*index..index + count);
            }
        }
    }
}

/// The model keyspace.
pub(crate) struct Model {
    keys: HashMap<Vec<u8>, ModelValue>,
    /// The time of the next command.
    pub(crate) now: UnixMs,
    /// The protocol of the replies.
    pub(crate) protocol: Protocol,
}

impl KeyReader for Model {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        let stored = self.keys.get(key)?;
        if stored.expire_at.is_some_and(|at| at <= self.now) {
            return None;
        }
        let is_live = |element: &&Element<'_>| element.expire_at.is_none_or(|at| at > self.now);
        let value = match stored.kind {
            ValueKind::String => ViewValue::Stored(PackedBytes::raw(&stored.value)),
            kind => {
                let elements: Vec<_> = stored.elements.iter().filter(is_live).cloned().collect();
                if elements.is_empty() {
                    return None;
                }
                ViewValue::Collection(CollectionView::from_elements(kind, elements))
            }
        };
        Some(KeyView {
            kind: stored.kind,
            expire_at: stored.expire_at,
            memory: 48 + key.len() + stored.value.len(),
            value,
        })
    }

    /// A history of one write.
    fn history(&self, key: &[u8]) -> Option<Entry> {
        let stored =
            self.keys.get(key).filter(|stored| stored.expire_at.is_none_or(|at| at > self.now))?;
        let expire = stored.expire_at.map_or(Expire::Clear, Expire::At);
        let change = match stored.kind {
            ValueKind::String => Mutation::Put { value: Cow::Borrowed(&stored.value), expire },
            kind => Mutation::create(kind, stored.expire_at, stored.elements.clone()),
        };
        let mut entry = Entry::new();
        let dot = Dot::new(Hlc(1), Actor(1));
        entry.apply(&change, dot, self.now).expect("a first write");
        Some(entry)
    }
}

impl Model {
    /// An empty keyspace in the year 2026.
    pub(crate) fn new() -> Model {
        Model { keys: HashMap::new(), now: UnixMs(1_790_000_000_000), protocol: Protocol::Resp2 }
    }

    /// Inserts a one-element collection of the given type.
    pub(super) fn insert_collection(&mut self, key: &[u8], kind: ValueKind) {
        let elements = vec![Element::scored(b"planted".to_vec(), 1.0)];
        self.keys.insert(key.to_vec(), ModelValue { elements, ..ModelValue::new(kind) });
    }

    /// Sorts the elements of a hash or set into the order in which `view` lists them.
    pub(super) fn order_like(&mut self, key: &[u8], view: Option<&KeyView<'_>>) {
        let is_unordered = |kind| matches!(kind, ValueKind::Hash | ValueKind::Set);
        let (Some(stored), Some(view)) = (self.keys.get_mut(key), view) else { return };
        if stored.kind == view.kind && is_unordered(stored.kind) {
            let fields = view.collection(view.kind).expect("of that type");
            let positions: HashMap<Vec<u8>, usize> =
                fields.iter().enumerate().map(|(at, e)| (e.name.into_owned(), at)).collect();
            stored.elements.sort_by_cached_key(|e| positions.get(&*e.name).copied());
        }
    }

    /// Applies a mutation as if a command had requested it.
    pub(crate) fn mutate(&mut self, key: &[u8], change: Mutation<'_>) {
        self.apply(key, &change);
    }

    /// Runs a whole command, applies its mutations and returns its reply.
    pub(crate) fn run(&mut self, args: &[&[u8]]) -> Vec<u8> {
        let name = String::from_utf8_lossy(args[0]).to_uppercase();
        if let Err(error) = table::resolve(args)
            && table::lookup(args[0]).is_some_and(|spec| spec.subcommands.is_empty())
        {
            let mut reply = Reply::new(self.protocol);
            error.write(args, &mut reply);
            return reply.bytes.to_vec();
        }
        match exec_for(&name) {
            ModelExec::Whole(handler) => self.step(handler, args),
            ModelExec::Parts(stride, gather, handler) => {
                let parts = args[1..].chunks(stride);
                let replies: Vec<Vec<u8>> =
                    parts.map(|part| self.step(handler, &[&args[..1], part].concat())).collect();
                merge_replies(gather, &replies)
            }
        }
    }

    fn step(&mut self, handler: CommandFn, args: &[&[u8]]) -> Vec<u8> {
        let (reply, changes) = invoke(self, self.now, self.protocol, handler, args);
        for (key, change) in changes {
            self.apply(key, &change);
        }
        reply
    }

    fn apply(&mut self, key: &[u8], change: &Mutation<'_>) {
        let now = self.now;
        let is_live = |at: Option<UnixMs>| at.is_none_or(|at| at > now);
        // A hash whose last field has expired is removed, together with its own TTL.
        let is_visible = |stored: &ModelValue| {
            stored.kind == ValueKind::String
                || stored.elements.iter().any(|element| is_live(element.expire_at))
        };
        self.keys.retain(|_, stored| is_live(stored.expire_at) && is_visible(stored));
        match change {
            Mutation::Put { value, expire } => {
                let expire_at = match *expire {
                    Expire::Clear => None,
                    Expire::Keep => self.keys.get(key).and_then(|stored| stored.expire_at),
                    Expire::At(at) => Some(at),
                };
                let stored = ModelValue {
                    value: value.to_vec(),
                    expire_at,
                    ..ModelValue::new(ValueKind::String)
                };
                self.keys.insert(key.to_vec(), stored);
            }
            Mutation::Splice(splices) => {
                let whole = Mutation::set_spliced(self.view(key), splices);
                self.apply(key, &whole);
            }
            Mutation::Patch(edit) => {
                edit.apply_to(&mut self.keys.get_mut(key).expect("a patch has a base").value);
            }
            Mutation::Delete => {
                self.keys.remove(key);
            }
            Mutation::Increment(amount) => {
                let zero =
                    || ModelValue { value: b"0".to_vec(), ..ModelValue::new(ValueKind::String) };
                let stored = self.keys.entry(key.to_vec()).or_insert_with(zero);
                stored.value = incremented(&stored.value, *amount);
            }
            Mutation::WithContext(_) => unreachable!("the model keeps no history"),
            Mutation::Edit(edits) => {
                let stored =
                    self.keys.entry(key.to_vec()).or_insert_with(|| ModelValue::new(edits.kind));
                assert_eq!(stored.kind, edits.kind, "the command must check the type");
                stored.elements.retain(|old| old.expire_at.is_none_or(|at| at > self.now));
                edits.iter().for_each(|edit| stored.edit(edit));
                if stored.elements.is_empty() {
                    self.keys.remove(key);
                }
            }
            Mutation::Create(made) => {
                let mut stored =
                    ModelValue { expire_at: made.expire_at, ..ModelValue::new(made.kind) };
                for element in &made.elements {
                    if made.kind != ValueKind::List {
                        stored.elements.retain(|old| old.name != element.name);
                    }
                    stored.elements.push(element.clone().into_owned());
                }
                self.keys.insert(key.to_vec(), stored);
            }
            Mutation::Copy(copied) => {
                let fields = copied.view(self.now);
                let elements = fields.iter().map(Element::into_owned).collect();
                let expire_at = copied.expire_at;
                let stored = ModelValue { expire_at, elements, ..ModelValue::new(fields.kind()) };
                self.keys.insert(key.to_vec(), stored);
            }
            Mutation::Expire(expire_at) => {
                self.keys.get_mut(key).expect("only a visible key's expiry changes").expire_at =
                    *expire_at;
            }
        }
    }
}

fn incremented(value: &[u8], amount: Amount) -> Vec<u8> {
    match amount {
        Amount::Int(by) => {
            let number: i128 =
                String::from_utf8_lossy(value).parse().expect("the counter holds an integer");
            (number + by).to_string().into_bytes()
        }
        amount @ Amount::Float(..) => format_amount(add_amounts(
            parse_float(value).expect("the counter holds a number"),
            amount,
        )),
    }
}

fn merge_replies(gather: ModelMerge, replies: &[Vec<u8>]) -> Vec<u8> {
    match gather {
        ModelMerge::Last => replies.last().expect("a part").clone(),
        ModelMerge::Array => {
            [format!("*{}\r\n", replies.len()).into_bytes(), replies.concat()].concat()
        }
        ModelMerge::Sum => {
            let ones = replies.iter().filter(|reply| reply[..] == b":1\r\n"[..]).count();
            format!(":{ones}\r\n").into_bytes()
        }
    }
}

/// Counts the complete replies in the bytes. Panics on a truncated reply.
fn count_replies(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while !bytes.is_empty() {
        bytes = skip_reply(bytes);
        count += 1;
    }
    count
}

/// The bytes after the first reply.
pub(super) fn skip_reply(bytes: &[u8]) -> &[u8] {
    let line = bytes.windows(2).position(|pair| pair == b"\r\n").expect("a line");
    let size = || String::from_utf8_lossy(&bytes[1..line]).parse::<i64>().expect("a size");
    let rest = &bytes[line + 2..];
    match bytes[0] {
        b'$' | b'=' if size() >= 0 => &rest[size() as usize + 2..],
        b'*' | b'~' => (0..size()).fold(rest, |rest, _| skip_reply(rest)),
        b'%' => (0..2 * size()).fold(rest, |rest, _| skip_reply(rest)),
        _ => rest,
    }
}

/// Splits a transcript line at spaces and unescapes `\\`, `\r`, `\n` and `\xNN`. `''` is the empty
/// argument.
pub(crate) fn split_args(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(|word| if word == "''" { Vec::new() } else { unescape(word) }).collect()
}

/// Decodes the escape sequences in a text.
pub(super) fn unescape(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((&byte, after)) = rest.split_first() {
        let (plain, used) = match (byte, after.first()) {
            (b'\\', Some(b'r')) => (b'\r', 2),
            (b'\\', Some(b'n')) => (b'\n', 2),
            (b'\\', Some(b'x')) => {
                (u8::from_str_radix(&text[text.len() - rest.len() + 2..][..2], 16).unwrap(), 4)
            }
            (b'\\', Some(_)) => (b'\\', 2),
            _ => (byte, 1),
        };
        out.push(plain);
        rest = &rest[used..];
    }
    out
}
