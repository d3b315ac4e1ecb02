//! The filters of CLIENT LIST and CLIENT KILL: those of Redis 7.4, and those that Valkey 9 adds.
//!
//! A client must pass all of them. A filter that is given twice counts with its last value, except
//! that lists of ids add up.

use std::mem::discriminant;

use kvorum_base::time::UnixMs;
use kvorum_command::spec::parse::is_keyword;
use kvorum_node::access::user_table::UserTable;
use kvorum_value::number::parse_strict_integer;

use super::{ErrorLine, syntax_error};
use crate::client_registry::ClientInfo;

/// The letters that Redis or Valkey show in the field `flags`.
const FLAG_LETTERS: &[u8] = b"AbBcdeEiIMNOPrRStTuUx";

const BAD_ID: &str = "ERR client-id should be greater than 0";

/// One property that a client may have.
#[derive(Debug)]
enum ClientProperty<'a> {
    Id(Vec<i64>),
    /// Whether it is a subscriber. `None` for the replication types, which no client has here.
    Type(Option<bool>),
    Address(&'a [u8]),
    LocalAddress(&'a [u8]),
    Ip(&'a [u8]),
    User(&'a [u8]),
    Name(&'a [u8]),
    Library(&'a [u8]),
    LibraryVersion(&'a [u8]),
    Database(i64),
    Flags(&'a [u8]),
    /// Letters of CLIENT CAPA. The only one is `r`, for `redirect`.
    Capabilities(&'a [u8]),
    /// At least this many seconds since it connected, or since its last request.
    Age(u64),
    Idle(u64),
}

/// The subcommand that a filter belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FilterUse {
    List,
    Kill,
}

/// Parsed filters.
#[derive(Debug)]
pub(super) struct ClientFilter<'a> {
    /// Each property, and whether a client must have it or lack it.
    conditions: Vec<(ClientProperty<'a>, bool)>,
    /// Whether the caller is left out.
    pub(super) skips_caller: bool,
}

impl<'a> ClientFilter<'a> {
    /// The old form of CLIENT KILL: one address, which may be the caller's own.
    pub(super) fn of_address(address: &'a [u8]) -> ClientFilter<'a> {
        ClientFilter {
            conditions: vec![(ClientProperty::Address(address), true)],
            skips_caller: false,
        }
    }

    pub(super) fn parse(
        mut words: &[&'a [u8]],
        usage: FilterUse,
        databases: u16,
        users: &UserTable,
    ) -> Result<ClientFilter<'a>, ErrorLine> {
        let mut filter =
            ClientFilter { conditions: Vec::new(), skips_caller: usage == FilterUse::Kill };
        while !words.is_empty() {
            let [word, value, rest @ ..] = words else { return Err(syntax_error()) };
            let word = String::from_utf8_lossy(word).to_ascii_uppercase();
            let name = word.strip_prefix("NOT-").unwrap_or(&word);
            let is_wanted = name.len() == word.len();
            if name == "ID" {
                let ids: Vec<i64> =
                    words[1..].iter().map_while(|id| parse_strict_integer(id)).collect();
                words = &words[1 + ids.len()..];
                filter.add(parse_ids(ids, usage)?, is_wanted);
                continue;
            }
            words = rest;
            match word.as_str() {
                "SKIPME" if is_keyword(value, "yes") => filter.skips_caller = true,
                "SKIPME" if is_keyword(value, "no") => filter.skips_caller = false,
                "MAXAGE" => filter.add(ClientProperty::Age(parse_seconds("maxage", value)?), true),
                "IDLE" => filter.add(ClientProperty::Idle(parse_seconds("idle", value)?), true),
                _ => filter
                    .add(ClientProperty::parse(&word, name, value, databases, users)?, is_wanted),
            }
        }
        Ok(filter)
    }

    fn add(&mut self, property: ClientProperty<'a>, is_wanted: bool) {
        let earlier = self.conditions.iter_mut().find(|(other, is_other_wanted)| {
            discriminant(other) == discriminant(&property) && *is_other_wanted == is_wanted
        });
        match (earlier, property) {
            (Some((ClientProperty::Id(ids), _)), ClientProperty::Id(more)) => ids.extend(more),
            (Some((earlier, _)), property) => *earlier = property,
            (None, property) => self.conditions.push((property, is_wanted)),
        }
    }

    pub(super) fn matches(&self, client: &ClientInfo, now: UnixMs) -> bool {
        self.conditions
            .iter()
            .all(|(property, is_wanted)| property.is_of(client, now) == *is_wanted)
    }

    /// The ids that it asks for, if it does. CLIENT LIST keeps their order.
    pub(super) fn ids(&self) -> Option<&[i64]> {
        self.conditions.iter().find_map(|condition| match condition {
            (ClientProperty::Id(ids), true) => Some(&ids[..]),
            _ => None,
        })
    }
}

/// As in Redis, only CLIENT KILL rejects ids that no client can have.
fn parse_ids<'a>(ids: Vec<i64>, usage: FilterUse) -> Result<ClientProperty<'a>, ErrorLine> {
    match usage {
        FilterUse::List if ids.is_empty() => Err("ERR Invalid client ID".into()),
        FilterUse::Kill if ids.iter().min().is_none_or(|&id| id < 1) => Err(BAD_ID.into()),
        _ => Ok(ClientProperty::Id(ids)),
    }
}

fn parse_seconds(name: &str, value: &[u8]) -> Result<u64, ErrorLine> {
    match parse_strict_integer(value) {
        None => Err(format!("ERR {name} is not an integer or out of range").into()),
        Some(..=0) => Err(format!("ERR {name} should be greater than 0").into()),
        Some(seconds) => Ok(seconds as u64),
    }
}

impl<'a> ClientProperty<'a> {
    /// Parses a property that can be negated. `word` is its `name` with the prefix, if any.
    fn parse(
        word: &str,
        name: &str,
        value: &'a [u8],
        databases: u16,
        users: &UserTable,
    ) -> Result<ClientProperty<'a>, ErrorLine> {
        let unknown_letters = |what: &str| {
            let filter = if word == name { "provided" } else { word };
            [format!("ERR Unknown {what} found in the {filter} filter: ").as_bytes(), value]
                .concat()
        };
        Ok(match name {
            "TYPE" => ClientProperty::Type(match value.to_ascii_lowercase().as_slice() {
                b"normal" => Some(false),
                b"pubsub" => Some(true),
                b"master" | b"primary" | b"slave" | b"replica" => None,
                _ => return Err([b"ERR Unknown client type '", value, b"'"].concat()),
            }),
            "ADDR" => ClientProperty::Address(value),
            "LADDR" => ClientProperty::LocalAddress(value),
            "IP" => ClientProperty::Ip(value),
            "USER" if users.find(value).is_some() => ClientProperty::User(value),
            "USER" => return Err([b"ERR No such user '", value, b"'"].concat()),
            "NAME" => ClientProperty::Name(value),
            "LIB-NAME" => ClientProperty::Library(value),
            "LIB-VER" => ClientProperty::LibraryVersion(value),
            "DB" => match parse_strict_integer(value) {
                Some(number) if (0..databases.into()).contains(&number) => {
                    ClientProperty::Database(number)
                }
                Some(_) => {
                    let last = databases - 1;
                    return Err(format!("ERR {word} number should be between 0 and {last}").into());
                }
                None => return Err(format!("ERR {word} is not an integer or out of range").into()),
            },
            "FLAGS" if value.iter().all(|letter| FLAG_LETTERS.contains(letter)) => {
                ClientProperty::Flags(value)
            }
            "FLAGS" => return Err(unknown_letters("flags")),
            "CAPA" if value.iter().all(|&letter| letter == b'r') => {
                ClientProperty::Capabilities(value)
            }
            "CAPA" => return Err(unknown_letters("capa")),
            _ => return Err(syntax_error()),
        })
    }

    fn is_of(&self, client: &ClientInfo, now: UnixMs) -> bool {
        // An attribute that is not set equals nothing.
        let is_set_to = |text: &str, value: &[u8]| !text.is_empty() && text.as_bytes() == value;
        let attributes = || client.attributes.lock();
        match *self {
            ClientProperty::Id(ref ids) => ids.contains(&(client.id as i64)),
            ClientProperty::Type(is_subscriber) => is_subscriber == Some(client.is_subscriber()),
            ClientProperty::Address(value) => is_set_to(&client.address.to_string(), value),
            ClientProperty::LocalAddress(value) => is_set_to(&client.local.to_string(), value),
            ClientProperty::Ip(value) => {
                !client.address.is_unix() && is_set_to(&client.address.ip().to_string(), value)
            }
            ClientProperty::User(name) => attributes().user_name() == name,
            ClientProperty::Name(value) => is_set_to(&attributes().name, value),
            ClientProperty::Library(value) => is_set_to(&attributes().library, value),
            ClientProperty::LibraryVersion(value) => {
                is_set_to(&attributes().library_version, value)
            }
            ClientProperty::Database(number) => i64::from(attributes().database.0) == number,
            ClientProperty::Flags(letters) => {
                let flags = client.flags();
                letters.iter().all(|letter| flags.as_bytes().contains(letter))
            }
            ClientProperty::Capabilities(letters) => {
                letters.is_empty() || attributes().follows_redirects
            }
            ClientProperty::Age(seconds) => client.age_s(now) >= seconds,
            ClientProperty::Idle(seconds) => client.idle_s(now) >= seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::client_registry::ClientRegistry;
    use crate::origin::ConnectionOrigin;

    fn parse(filters: &str) -> Result<ClientFilter<'_>, String> {
        let words: Vec<&[u8]> = filters.split(' ').map(str::as_bytes).collect();
        let parsed = ClientFilter::parse(&words, FilterUse::Kill, 16, &UserTable::default());
        parsed.map_err(|text| String::from_utf8(text).expect("UTF-8"))
    }

    #[test]
    fn client_must_pass_every_filter() {
        let client =
            ClientRegistry::default().register(ConnectionOrigin::between(5000, 6379), 3, UnixMs(0));
        client.last_active_ms.store(7_000, Ordering::Relaxed);
        let mut attributes = client.attributes.lock();
        (attributes.name, attributes.library) = ("worker".into(), "redis-py".into());
        (attributes.readonly, attributes.no_touch) = (true, true);
        drop(attributes);
        for (filters, expected) in [
            ("ID 65536", true),
            ("id 2", false),
            ("id 3 65536 type normal id 4", true),
            ("not-id 3 65536", false),
            ("addr 127.0.0.1:5000 laddr 127.0.0.1:6379 user default ip 127.0.0.1", true),
            ("addr 127.0.0.1:5000 id 2", false),
            ("not-user default", false),
            ("type pubsub", false),
            ("type pubsub type normal not-type replica skipme no", true),
            ("maxage 10 idle 3", true),
            ("maxage 11", false),
            ("idle 4", false),
            ("name worker lib-name redis-py not-lib-ver 5 db 0 not-db 1", true),
            ("not-name worker", false),
            ("lib-ver ", false),
            ("flags Tr not-flags rx not-capa r", true),
            ("flags N", false),
            ("capa r", false),
        ] {
            let matches = parse(filters).map(|filter| filter.matches(&client, UnixMs(10_000)));
            assert_eq!(matches, Ok(expected), "{filters}");
        }
    }

    #[test]
    fn invalid_filters_are_rejected() {
        for (filters, expected) in [
            ("id 0", BAD_ID),
            ("id x", BAD_ID),
            ("type foo", "ERR Unknown client type 'foo'"),
            ("user bob", "ERR No such user 'bob'"),
            ("skipme maybe", "ERR syntax error"),
            ("a b", "ERR syntax error"),
            ("not-maxage 1", "ERR syntax error"),
            ("id 1 addr", "ERR syntax error"),
            ("maxage 0", "ERR maxage should be greater than 0"),
            ("idle x", "ERR idle is not an integer or out of range"),
            ("not-db 16", "ERR NOT-DB number should be between 0 and 15"),
            ("flags Q", "ERR Unknown flags found in the provided filter: Q"),
            ("not-capa x", "ERR Unknown capa found in the NOT-CAPA filter: x"),
        ] {
            assert_eq!(parse(filters).err().as_deref(), Some(expected), "{filters}");
        }
    }
}
