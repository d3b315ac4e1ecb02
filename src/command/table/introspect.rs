//! COMMAND and its subcommands: introspection of the command table.
//!
//! Replies have the shape of Redis 7.2's, in RESP2 and RESP3. Cluster clients use them to find
//! keys, and redis-cli for its hints.

use crate::args::glob;
use crate::json;
use crate::server_specs::search;
use crate::spec::Spec;
use crate::spec::docs::{Arg, CommandDocs};
use crate::spec::flags::{AccessFlags, AclCategories, AclCategory, CommandFlags, Flag};
use crate::spec::handler::Introspect;
use crate::spec::keyspec::{KeyExtent, KeySpec};
use crate::spec::parse::is_keyword;
use crate::table::{self, key_access};
use kvorum_resp::reply::Reply;

/// Runs COMMAND or one of its subcommands.
pub fn run(subcommand: Introspect, args: &[&[u8]], reply: &mut Reply) {
    match subcommand {
        Introspect::Count => reply.integer(table::specs().len() as i64),
        Introspect::Docs => reply_docs(&args[2..], reply),
        Introspect::GetKeys => reply_keys(&args[2..], reply, |key, _, reply| reply.bulk(key)),
        Introspect::GetKeysAndFlags => reply_keys(&args[2..], reply, reply_key_and_flags),
        Introspect::Info if args.len() > 2 => reply_info(&args[2..], reply),
        Introspect::List => reply_list(&args[2..], reply),
        Introspect::All | Introspect::Info => reply_specs(table::specs(), reply),
    }
}

// COMMAND INFO

fn reply_specs(specs: &[Spec], reply: &mut Reply) {
    reply.array(specs.len());
    for spec in specs {
        reply_spec(spec, reply);
    }
}

fn reply_info(names: &[&[u8]], reply: &mut Reply) {
    reply.array(names.len());
    for name in names {
        match table::find(name) {
            Some(spec) => reply_spec(spec, reply),
            None => reply.null(),
        }
    }
}

fn reply_spec(spec: &Spec, reply: &mut Reply) {
    reply.array(10);
    reply.bulk(spec.name.as_bytes());
    reply.integer(i64::from(spec.arity));
    reply_flags(spec.flags, reply);
    for number in [spec.keys.first, spec.keys.last, spec.keys.step] {
        reply.integer(i64::from(number));
    }
    reply_categories(spec.categories, reply);
    reply.set(spec.tips.len());
    for tip in spec.tips {
        reply.bulk(tip.as_bytes());
    }
    reply.set(spec.key_specs.len());
    for key_spec in spec.key_specs {
        reply_key_spec(key_spec, reply);
    }
    reply.set(spec.subcommands.len());
    for subcommand in spec.subcommands {
        reply_spec(subcommand, reply);
    }
}

fn reply_flags(flags: CommandFlags, reply: &mut Reply) {
    reply.set(flags.names().count());
    flags.names().for_each(|name| reply.simple(name));
}

fn reply_categories(categories: AclCategories, reply: &mut Reply) {
    reply.set(categories.names().count());
    categories.names().for_each(|name| reply.simple(&format!("@{name}")));
}

fn reply_access_flags(accesses: AccessFlags, reply: &mut Reply) {
    reply.set(accesses.names().count());
    accesses.names().for_each(|name| reply.simple(name));
}

fn reply_key_spec(spec: &KeySpec, reply: &mut Reply) {
    reply.map(3 + usize::from(!spec.notes.is_empty()));
    if !spec.notes.is_empty() {
        reply_field("notes", spec.notes, reply);
    }
    reply.bulk(b"flags");
    reply_access_flags(spec.accesses, reply);
    reply.bulk(b"begin_search");
    match spec.extent {
        KeyExtent::AfterKeyword(_) | KeyExtent::Derived => reply_search_rule("unknown", &[], reply),
        KeyExtent::Streams => reply_keyword_rule("STREAMS", spec.first, reply),
        KeyExtent::Range { .. } | KeyExtent::Counted | KeyExtent::CountedPairs => {
            reply_search_rule("index", &[("index", spec.first)], reply);
        }
        KeyExtent::AfterOption { keyword, .. } => reply_keyword_rule(keyword, spec.first, reply),
    }
    reply.bulk(b"find_keys");
    match spec.extent {
        KeyExtent::Range { last, step } => {
            reply_search_rule(
                "range",
                &[("lastkey", last), ("keystep", step), ("limit", 0)],
                reply,
            );
        }
        KeyExtent::Streams => {
            reply_search_rule("range", &[("lastkey", -1), ("keystep", 1), ("limit", 2)], reply);
        }
        KeyExtent::Counted | KeyExtent::CountedPairs => {
            let step = if spec.extent == KeyExtent::Counted { 1 } else { 2 };
            reply_search_rule(
                "keynum",
                &[("keynumidx", 0), ("firstkey", 1), ("keystep", step)],
                reply,
            );
        }
        KeyExtent::AfterOption { .. } => {
            reply_search_rule("range", &[("lastkey", 0), ("keystep", 1), ("limit", 0)], reply);
        }
        KeyExtent::AfterKeyword(_) | KeyExtent::Derived => reply_search_rule("unknown", &[], reply),
    }
}

fn reply_search_rule(kind: &str, numbers: &[(&str, i32)], reply: &mut Reply) {
    reply.map(2);
    reply_field("type", kind, reply);
    reply.bulk(b"spec");
    reply.map(numbers.len());
    for (name, number) in numbers {
        reply.bulk(name.as_bytes());
        reply.integer(i64::from(*number));
    }
}

fn reply_keyword_rule(keyword: &str, start: i32, reply: &mut Reply) {
    reply.map(2);
    reply_field("type", "keyword", reply);
    reply.bulk(b"spec");
    reply.map(2);
    reply_field("keyword", keyword, reply);
    reply.bulk(b"startfrom");
    reply.integer(i64::from(start));
}

fn reply_field(name: &str, text: &str, reply: &mut Reply) {
    reply.bulk(name.as_bytes());
    reply.bulk(text.as_bytes());
}

// COMMAND LIST

/// The FILTERBY option of COMMAND LIST.
enum CommandFilter<'a> {
    All,
    Category(Option<AclCategory>),
    Pattern(&'a [u8]),
    Module(&'a [u8]),
}

impl CommandFilter<'_> {
    fn parse<'a>(args: &[&'a [u8]]) -> Option<CommandFilter<'a>> {
        match args {
            [] => Some(CommandFilter::All),
            [filterby, kind, value] if is_keyword(filterby, "filterby") => {
                match kind.to_ascii_lowercase().as_slice() {
                    b"module" => Some(CommandFilter::Module(value)),
                    b"aclcat" => Some(CommandFilter::Category(AclCategory::from_name(value))),
                    b"pattern" => Some(CommandFilter::Pattern(value)),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    fn matches(&self, spec: &Spec) -> bool {
        match self {
            CommandFilter::All => true,
            CommandFilter::Category(category) => category.is_some_and(|c| spec.categories.has(c)),
            CommandFilter::Pattern(pattern) => glob::matches_nocase(pattern, spec.name.as_bytes()),
            CommandFilter::Module(name) => {
                is_keyword(name, json::MODULE_NAME) && spec.name.starts_with("json.")
                    || is_keyword(name, search::MODULE_NAME) && spec.name.starts_with("ft.")
            }
        }
    }
}

fn reply_list(args: &[&[u8]], reply: &mut Reply) {
    let Some(filter) = CommandFilter::parse(args) else {
        return reply.error("ERR syntax error");
    };
    let with_subcommands = |spec: &'static Spec| std::iter::once(spec).chain(spec.subcommands);
    let listed: Vec<_> = table::specs()
        .iter()
        .flat_map(with_subcommands)
        .filter(|spec| filter.matches(spec))
        .collect();
    reply.array(listed.len());
    for spec in listed {
        reply.bulk(spec.name.as_bytes());
    }
}

// COMMAND DOCS

fn reply_docs(names: &[&[u8]], reply: &mut Reply) {
    if names.is_empty() {
        return reply_docs_map(table::specs().iter(), table::specs().len(), reply);
    }
    let known = names.iter().filter_map(|name| table::find(name));
    reply_docs_map(known.clone(), known.count(), reply);
}

fn reply_docs_map<'a>(specs: impl Iterator<Item = &'a Spec>, count: usize, reply: &mut Reply) {
    reply.map(count);
    for spec in specs {
        reply.bulk(spec.name.as_bytes());
        reply_command_docs(spec, reply);
    }
}

fn reply_command_docs(spec: &Spec, reply: &mut Reply) {
    let CommandDocs { summary, since, group, complexity, deprecated, args } = spec.docs;
    let optional = [deprecated.is_some(), !args.is_empty(), !spec.subcommands.is_empty()];
    let [deprecation, arguments, subcommands] = optional.map(usize::from);
    reply.map(4 + 3 * deprecation + arguments + subcommands);
    reply_field("summary", summary, reply);
    reply_field("since", since, reply);
    reply_field("group", group.name(), reply);
    reply_field("complexity", complexity, reply);
    if let Some((since, instead)) = deprecated {
        reply.bulk(b"doc_flags");
        reply.set(1);
        reply.simple("deprecated");
        reply_field("deprecated_since", since, reply);
        reply_field("replaced_by", instead, reply);
    }
    if !args.is_empty() {
        reply.bulk(b"arguments");
        reply_arguments(args, reply);
    }
    if !spec.subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply_docs_map(spec.subcommands.iter(), spec.subcommands.len(), reply);
    }
}

/// The recursion depth is bounded by the specs, which are constants.
fn reply_arguments(args: &[Arg], reply: &mut Reply) {
    reply.array(args.len());
    for arg in args {
        reply_argument(arg, reply);
    }
}

fn reply_argument(arg: &Arg, reply: &mut Reply) {
    let flags: Vec<_> = [(arg.optional, "optional"), (arg.multiple, "multiple")]
        .into_iter()
        .filter_map(|(set, name)| set.then_some(name))
        .collect();
    let present = [
        arg.is_displayed(),
        arg.key_spec.is_some(),
        !arg.token.is_empty(),
        !arg.since.is_empty(),
        !flags.is_empty(),
        !arg.args.is_empty(),
    ];
    reply.map(2 + present.into_iter().filter(|is| *is).count());
    reply_field("name", arg.name, reply);
    reply_field("type", arg.kind.name(), reply);
    if arg.is_displayed() {
        reply_field("display_text", arg.name, reply);
    }
    if let Some(index) = arg.key_spec {
        reply.bulk(b"key_spec_index");
        reply.integer(i64::from(index));
    }
    if !arg.token.is_empty() {
        reply_field("token", arg.token, reply);
    }
    if !arg.since.is_empty() {
        reply_field("since", arg.since, reply);
    }
    if !flags.is_empty() {
        reply.bulk(b"flags");
        reply.set(flags.len());
        flags.into_iter().for_each(|name| reply.simple(name));
    }
    if !arg.args.is_empty() {
        reply.bulk(b"arguments");
        reply_arguments(arg.args, reply);
    }
}

// COMMAND GETKEYS, COMMAND GETKEYSANDFLAGS

/// Replies with the keys of the command line `args`, writing each one with `each`.
fn reply_keys(args: &[&[u8]], reply: &mut Reply, each: impl Fn(&[u8], AccessFlags, &mut Reply)) {
    let Ok(spec) = table::lookup_spec(args) else {
        return reply.error("ERR Invalid command specified");
    };
    if spec.key_specs.is_empty() {
        return reply.error("ERR The command has no key arguments");
    }
    if !spec.accepts_arg_count(args.len()) {
        return reply.error("ERR Invalid number of arguments specified for command");
    }
    let mut keys = Vec::new();
    match key_access::for_each_key(spec, args, |at, accesses| keys.push((args[at], accesses))) {
        Ok(()) => {
            reply.array(keys.len());
            for (key, accesses) in keys {
                each(key, accesses, reply);
            }
        }
        Err(_) if spec.flags.has(Flag::NoMandatoryKeys) => reply.array(0),
        Err(_) => reply.error("ERR Invalid arguments specified for command"),
    }
}

fn reply_key_and_flags(key: &[u8], found: AccessFlags, reply: &mut Reply) {
    reply.array(2);
    reply.bulk(key);
    reply_access_flags(found, reply);
}

#[cfg(test)]
mod tests {
    use crate::spec::ExecKind;
    use crate::spec::handler::SessionCommand;
    use crate::table::help;
    use kvorum_resp::reply::Protocol;

    use super::*;

    fn reply_text(protocol: Protocol, words: &[&str]) -> String {
        let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let mut reply = Reply::new(protocol);
        match table::resolve(&args).expect("a spec").run {
            ExecKind::Session(SessionCommand::Introspect(subcommand)) => {
                run(subcommand, &args, &mut reply)
            }
            ExecKind::Session(SessionCommand::Help) => {
                help::write(table::lookup(args[0]).expect("a spec"), &mut reply)
            }
            run => panic!("{words:?} is not a COMMAND request: {run:?}"),
        }
        String::from_utf8(reply.bytes.to_vec()).expect("text")
    }

    /// The RESP2 reply, with line ends replaced by spaces.
    fn resp2(request: &str) -> String {
        let words: Vec<_> = request.split(' ').collect();
        reply_text(Protocol::Resp2, &words).replace("\r\n", " ").trim_end().to_owned()
    }

    /// Skips one complete reply at the front of `lines` and returns the rest.
    fn skip_reply<'a>(lines: &'a [&'a str]) -> &'a [&'a str] {
        let (head, mut rest) = lines.split_first().expect("a reply");
        let (tag, number) = head.split_at(1);
        let count = match tag {
            "*" | "~" => number.parse().expect("a count"),
            "%" => 2 * number.parse::<usize>().expect("a count"),
            "$" if number != "-1" => {
                assert_eq!(rest[0].len().to_string(), number);
                return &rest[1..];
            }
            _ => 0,
        };
        for _ in 0..count {
            rest = skip_reply(rest);
        }
        rest
    }

    #[test]
    fn every_reply_is_one_well_formed_reply() {
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            for request in [
                "command",
                "command info",
                "command docs",
                "command list",
                "command help",
                "command count",
                "command info get nope config|get",
                "command docs get nope set",
            ] {
                let words: Vec<_> = request.split(' ').collect();
                let text = reply_text(protocol, &words);
                let lines: Vec<_> = text.trim_end_matches("\r\n").split("\r\n").collect();
                assert!(skip_reply(&lines).is_empty(), "{request}");
            }
        }
    }

    #[test]
    fn command_info_matches_redis() {
        let range = "$12 begin_search *4 $4 type $5 index $4 spec *2 $5 index :1 \
                     $9 find_keys *4 $4 type $5 range $4 spec *6 $7 lastkey :-1 $7 keystep :1 $5 limit :0";
        let mget = format!(
            "*10 $4 mget :-2 *2 +readonly +fast :1 :-1 :1 *3 +@read +@string +@fast \
             *1 $26 request_policy:multi_shard *1 *6 $5 flags *2 +RO +access {range} *0"
        );
        assert_eq!(resp2("command info MGET nope"), format!("*2 {mget} $-1"));
        assert_eq!(
            reply_text(Protocol::Resp3, &["command", "info", "ECHO", "nope"]),
            "*2\r\n*10\r\n$4\r\necho\r\n:2\r\n~3\r\n+loading\r\n+stale\r\n+fast\r\n\
             :0\r\n:0\r\n:0\r\n~2\r\n+@fast\r\n+@connection\r\n~0\r\n~0\r\n~0\r\n_\r\n"
        );
    }

    #[test]
    fn docs_are_a_map_of_maps() {
        assert_eq!(
            reply_text(Protocol::Resp3, &["command", "docs", "GET", "nope"]),
            "%1\r\n$3\r\nget\r\n%5\r\n$7\r\nsummary\r\n$14\r\nReads a string\r\n\
             $5\r\nsince\r\n$5\r\n1.0.0\r\n$5\r\ngroup\r\n$6\r\nstring\r\n\
             $10\r\ncomplexity\r\n$4\r\nO(1)\r\n$9\r\narguments\r\n*1\r\n\
             %4\r\n$4\r\nname\r\n$3\r\nkey\r\n$4\r\ntype\r\n$3\r\nkey\r\n\
             $12\r\ndisplay_text\r\n$3\r\nkey\r\n$14\r\nkey_spec_index\r\n:0\r\n"
        );
        let config = resp2("command docs config");
        assert!(config.starts_with("*2 $6 config *10 $7 summary "));
        assert!(config.contains(" $11 subcommands *10 $10 config|get *10 $7 summary "));
        assert!(resp2("command docs substr").contains(
            " $9 doc_flags *1 +deprecated $16 deprecated_since $5 2.0.0 $11 replaced_by $10 `GETRANGE` "
        ));
    }

    #[test]
    fn command_list_applies_filters() {
        let all = resp2("command list");
        let names: Vec<_> = all.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect();
        assert!(names.contains(&"config|get") && names.len() > table::specs().len());
        assert_eq!(resp2("command count"), format!(":{}", table::specs().len()));
        assert_eq!(
            resp2("command list FILTERBY pattern CONFIG|R*"),
            "*2 $16 config|resetstat $14 config|rewrite"
        );
        assert_eq!(resp2("command list filterby module x"), "*0");
        assert_eq!(resp2("command list filterby aclcat nope"), "*0");
        assert!(resp2("command list filterby aclcat DANGEROUS").contains("config|set"));
        for wrong in ["foo", "filterby foo bar", "filterby aclcat", "filterby aclcat read x"] {
            assert_eq!(resp2(&format!("command list {wrong}")), "-ERR syntax error");
        }
    }

    #[test]
    fn getkeys_finds_keys() {
        for (request, expected) in [
            ("get a", "*1 $1 a"),
            ("MSET a 1 b 2", "*2 $1 a $1 b"),
            ("mset a 1 b", "*2 $1 a $1 b"),
            ("rename a b", "*2 $1 a $1 b"),
            ("lcs a b LEN", "*2 $1 a $1 b"),
            ("msetex 2 a 1 b 2 nx", "*2 $1 a $1 b"),
            ("msetex 2 a 1 b", "-ERR Invalid arguments specified for command"),
            ("georadius a 1 1 1 m store b storedist c", "*2 $1 a $1 c"),
            ("Object Encoding a", "*1 $1 a"),
            ("memory usage a samples 5", "*1 $1 a"),
            ("kv.explain a", "*1 $1 a"),
            ("eval x 0", "*0"),
            ("fcall_ro f 0 a", "*0"),
            ("get a b", "-ERR Invalid number of arguments specified for command"),
            ("mget", "-ERR Invalid number of arguments specified for command"),
            ("nope a", "-ERR Invalid command specified"),
            ("object nope a", "-ERR Invalid command specified"),
            ("ping a", "-ERR The command has no key arguments"),
            ("config get a", "-ERR The command has no key arguments"),
        ] {
            assert_eq!(resp2(&format!("command getkeys {request}")), expected, "{request}");
        }
    }

    #[test]
    fn getkeysandflags_reports_access_flags() {
        for (request, expected) in [
            ("rename a b", "*2 *2 $1 a *3 +RW +access +delete *2 $1 b *2 +OW +update"),
            ("copy a b", "*2 *2 $1 a *2 +RO +access *2 $1 b *2 +OW +update"),
            ("set a b", "*1 *2 $1 a *2 +OW +update"),
            ("set a b ex 10 GeT", "*1 *2 $1 a *3 +RW +access +update"),
            ("set a b ifeq c", "*1 *2 $1 a *2 +RW +update"),
            ("delex a", "*1 *2 $1 a *2 +RM +delete"),
            ("delex a ifne b", "*1 *2 $1 a *2 +RW +delete"),
            ("mget a b", "*2 *2 $1 a *2 +RO +access *2 $1 b *2 +RO +access"),
            ("bitfield a get u8 0 overflow sat get u8 8", "*1 *2 $1 a *2 +RO +access"),
            ("bitfield a get u8 0 set u8 0 1", "*1 *2 $1 a *3 +RW +access +update"),
        ] {
            assert_eq!(resp2(&format!("command getkeysandflags {request}")), expected, "{request}");
        }
    }
}
