//! Key introspection: OBJECT and MEMORY USAGE.

use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_value::collection_view::CollectionView;
use kvorum_value::element::Element;
use kvorum_value::number::parse_strict_integer;
use kvorum_value::view::{AccessInfo, KeyView, ValueKind};

/// Longest string that Redis encodes as `embstr`, in one allocation with its header.
const EMBSTR_SIZE_MAX: usize = 44;

/// Longer strings are never integers.
const INT_SIZE_MAX: usize = 20;

/// Replies null if the key does not exist; otherwise `on_found` writes the reply.
fn with_key<'a, 'r>(
    call: &mut CommandContext<'a, 'r>,
    on_found: impl FnOnce(&mut CommandContext<'a, 'r>, KeyView<'r>) -> Result<(), CommandError<'a>>,
) {
    reply_or_error(call, |call| match call.views.peek(call.args[2]) {
        Some(view) => on_found(call, view),
        None => {
            call.reply.null();
            Ok(())
        }
    });
}

/// `OBJECT ENCODING key`: the encoding that Redis would use for this value.
pub(crate) fn object_encoding(call: &mut CommandContext<'_, '_>) {
    with_key(call, |call, view| {
        call.reply.bulk(encoding(&view)?.as_bytes());
        Ok(())
    });
}

/// Redis's default element count and size limits for its compact encodings.
const LISTPACK_COUNT_MAX: usize = 128;
const HASH_LISTPACK_COUNT_MAX: usize = 512;
const LISTPACK_VALUE_SIZE_MAX: usize = 64;
const INTSET_COUNT_MAX: usize = 512;

/// `list-max-listpack-size -2`: size limit of a list that is a single listpack.
const LIST_SIZE_MAX: usize = 8 << 10;

/// Derives the encoding from the current contents. Redis also depends on history: there, a hash
/// that was once large stays a hash table. Examines at most as many elements as one Redis listpack
/// or intset holds.
fn encoding<'a>(view: &KeyView<'_>) -> Result<&'static str, CommandError<'a>> {
    if view.kind == ValueKind::String {
        return Ok(match view.string_len()? {
            len if len <= INT_SIZE_MAX && parse_strict_integer(&view.string()?).is_some() => "int",
            len if len <= EMBSTR_SIZE_MAX => "embstr",
            _ => "raw",
        });
    }
    let fields = match view.kind {
        ValueKind::Stream => return Ok("stream"),
        ValueKind::Json => return Ok("raw"),
        kind => view.collection(kind)?,
    };
    let is_short = |element: Element<'_>| {
        element.name.len().max(element.value.len()) <= LISTPACK_VALUE_SIZE_MAX
    };
    let count_max =
        if view.kind == ValueKind::Hash { HASH_LISTPACK_COUNT_MAX } else { LISTPACK_COUNT_MAX };
    let is_small = || fields.len() <= count_max && fields.iter().all(is_short);
    let is_integer = |element: Element<'_>| parse_strict_integer(&element.name).is_some();
    Ok(match view.kind {
        ValueKind::Set if fields.len() <= INTSET_COUNT_MAX && fields.iter().all(is_integer) => {
            "intset"
        }
        ValueKind::List if fits_one_listpack(&fields) => "listpack",
        ValueKind::List => "quicklist",
        _ if is_small() && fields.iter().any(|field| field.expire_at.is_some()) => "listpackex",
        _ if is_small() => "listpack",
        ValueKind::Zset => "skiplist",
        _ => "hashtable",
    })
}

/// Whether a list fits in one Redis listpack. Like Redis, ignores the overhead of the last element.
fn fits_one_listpack(list: &CollectionView<'_>) -> bool {
    let mut size = 7;
    list.iter().all(|element| {
        let fits = size + element.value.len() <= LIST_SIZE_MAX;
        size += listpack_size(&element.value);
        fits
    })
}

/// Size of a listpack entry in bytes: encoding header, data and back-length.
fn listpack_size(value: &[u8]) -> usize {
    let number = if value.len() <= INT_SIZE_MAX { parse_strict_integer(value) } else { None };
    let encoded = match (number, value.len()) {
        (Some(0..=127), _) => 1,
        (Some(-4_096..=4_095), _) => 2,
        (Some(-32_768..=32_767), _) => 3,
        (Some(-8_388_608..=8_388_607), _) => 4,
        (Some(-2_147_483_648..=2_147_483_647), _) => 5,
        (Some(_), _) => 9,
        (None, len @ ..64) => 1 + len,
        (None, len @ ..4_096) => 2 + len,
        (None, len) => 5 + len,
    };
    encoded + if encoded < 128 { 1 } else { 2 }
}

/// `OBJECT REFCOUNT key`: values are never shared here.
pub(crate) fn object_refcount(call: &mut CommandContext<'_, '_>) {
    with_key(call, |call, _| {
        call.reply.integer(1);
        Ok(())
    });
}

/// Replies null if the key does not exist; otherwise with the number that `on_found` derives from
/// its access statistics. This does not count as an access.
fn with_usage<'a, 'r>(
    call: &mut CommandContext<'a, 'r>,
    on_found: impl FnOnce(&CommandContext<'a, 'r>, AccessInfo) -> Result<i64, CommandError<'a>>,
) {
    reply_or_error(call, |call| {
        match call.views.access_info(call.args[2]) {
            Some(usage) => {
                let number = on_found(call, usage)?;
                call.reply.integer(number);
            }
            None => call.reply.null(),
        }
        Ok(())
    });
}

/// `OBJECT IDLETIME key`: seconds since the last known access.
pub(crate) fn object_idletime(call: &mut CommandContext<'_, '_>) {
    with_usage(call, |call, usage| {
        Ok(match usage {
            AccessInfo::Untracked => 0,
            AccessInfo::Tracked { used_at, .. } => {
                (call.now.0 / 1_000).saturating_sub(used_at.0 / 1_000) as i64
            }
        })
    });
}

/// `OBJECT FREQ key`: recent access frequency on Redis's LFU scale. If access is not tracked, fails
/// like Redis without an LFU policy.
pub(crate) fn object_freq(call: &mut CommandContext<'_, '_>) {
    with_usage(call, |_, usage| match usage {
        AccessInfo::Untracked => Err(CommandError::NoFrequency),
        AccessInfo::Tracked { frequency, .. } => Ok(frequency.into()),
    });
}

/// `MEMORY USAGE key [SAMPLES count]`: the exact size in bytes, so SAMPLES is ignored. A cold value
/// takes no memory and is not loaded.
pub(crate) fn memory_usage(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        check_samples(call.args.get(3..).ok_or(CommandError::Arity("memory|usage"))?)?;
        match call.views.memory(call.args[2]) {
            Some(bytes) => call.reply.integer(bytes as i64),
            None => call.reply.null(),
        }
        Ok(())
    });
}

fn check_samples<'a>(words: &[&'a [u8]]) -> Result<(), CommandError<'a>> {
    words.chunks(2).try_for_each(|pair| match pair {
        [word, count] if is_keyword(word, "SAMPLES") => {
            if parse_i64(count)? < 0 {
                Err(CommandError::Syntax)
            } else {
                Ok(())
            }
        }
        _ => Err(CommandError::Syntax),
    })
}

#[cfg(test)]
mod tests {
    use smallvec::SmallVec;

    use kvorum_base::time::UnixMs;
    use kvorum_resp::reply::{Protocol, Reply};
    use kvorum_value::view::{ColdMisses, KeyReader, ViewValue};

    use super::*;
    use crate::spec::CommandFn;

    /// A single key with known access statistics and a cold value.
    struct ColdKeyViews(AccessInfo, ColdMisses);

    impl KeyReader for ColdKeyViews {
        fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
            let value = ViewValue::Cold { raw_len: 100, key: b"k", missing: &self.1 };
            let view = KeyView { kind: ValueKind::String, expire_at: None, memory: 48, value };
            (key == b"k").then_some(view)
        }

        fn access_info(&self, key: &[u8]) -> Option<AccessInfo> {
            (key == b"k").then_some(self.0)
        }
    }

    fn invoke(handler: CommandFn, usage: AccessInfo, key: &[u8]) -> String {
        let (views, mut reply) =
            (ColdKeyViews(usage, ColdMisses::default()), Reply::new(Protocol::Resp2));
        let words = [b"OBJECT", &b"X"[..], key];
        let mut mutations = SmallVec::new();
        let (args, now, random) = (&words[..], UnixMs(90_999), 0);
        let (seen, out) = (&views, &mut reply);
        let (mutations, events) = (&mut mutations, &mut Vec::new());
        handler(&mut CommandContext {
            args,
            now,
            random,
            is_in_script: false,
            views: seen,
            reply: out,
            mutations,
            events,
        });
        assert!(views.1.is_empty(), "introspection must not load a cold value");
        String::from_utf8_lossy(&reply.bytes).trim_end().to_owned()
    }

    #[test]
    fn encoding_depends_on_element_count_and_size() {
        let encoding_of = |kind, elements: Vec<Element<'static>>| {
            let body = ViewValue::Collection(CollectionView::from_elements(kind, elements));
            encoding(&KeyView { kind, expire_at: None, memory: 0, value: body })
                .expect("a collection")
        };
        let text = |len: usize| vec![b'x'; len];
        let many = |count: usize, make: fn(String) -> Element<'static>| {
            (0..count).map(|nth| make(nth.to_string())).collect::<Vec<_>>()
        };
        let field = |name: String| Element::field(name.into_bytes(), &b"v"[..]);
        assert_eq!(encoding_of(ValueKind::Hash, many(512, field)), "listpack");
        let expiring = Element { expire_at: Some(UnixMs(u64::MAX >> 16)), ..field("a".into()) };
        assert_eq!(encoding_of(ValueKind::Hash, vec![expiring]), "listpackex");
        assert_eq!(encoding_of(ValueKind::Hash, many(513, field)), "hashtable");
        assert_eq!(
            encoding_of(ValueKind::Hash, vec![Element::field(text(64), text(64))]),
            "listpack"
        );
        assert_eq!(
            encoding_of(ValueKind::Hash, vec![Element::field(text(65), text(1))]),
            "hashtable"
        );
        assert_eq!(
            encoding_of(ValueKind::Hash, vec![Element::field(text(1), text(65))]),
            "hashtable"
        );
        let member = |name: String| Element::member(name.into_bytes());
        let word = |name: String| Element::member(format!("m{name}").into_bytes());
        assert_eq!(encoding_of(ValueKind::Set, many(512, member)), "intset");
        assert_eq!(encoding_of(ValueKind::Set, many(513, member)), "hashtable");
        assert_eq!(encoding_of(ValueKind::Set, vec![Element::member(&b"01"[..])]), "listpack");
        assert_eq!(encoding_of(ValueKind::Set, many(128, word)), "listpack");
        assert_eq!(encoding_of(ValueKind::Set, many(129, word)), "hashtable");
        assert_eq!(encoding_of(ValueKind::Set, vec![Element::member(text(65))]), "hashtable");
        assert_eq!(encoding_of(ValueKind::Zset, many(128, word)), "listpack");
        assert_eq!(encoding_of(ValueKind::Zset, many(129, word)), "skiplist");
        assert_eq!(encoding_of(ValueKind::Zset, vec![Element::scored(text(65), 1.0)]), "skiplist");
        let item = |value: String| Element::item(value.into_bytes());
        // 128 elements take 2 bytes, the others 3.
        assert_eq!(encoding_of(ValueKind::List, many(128 + 2_642, item)), "listpack");
        assert_eq!(encoding_of(ValueKind::List, many(128 + 2_643, item)), "quicklist");
        assert_eq!(encoding_of(ValueKind::List, vec![Element::item(text(8_185))]), "listpack");
        assert_eq!(encoding_of(ValueKind::List, vec![Element::item(text(8_186))]), "quicklist");
    }

    #[test]
    fn listpack_size_matches_redis() {
        for (value, size) in [
            ("0", 2),
            ("127", 2),
            ("128", 3),
            ("-1", 3),
            ("-4096", 3),
            ("4096", 4),
            ("-32769", 5),
            ("8388608", 6),
            ("2147483648", 10),
            ("", 2),
            ("01", 4),
        ] {
            assert_eq!(listpack_size(value.as_bytes()), size, "{value}");
        }
        assert_eq!(
            [63, 64, 4_095, 4_096].map(|len| listpack_size(&vec![b'x'; len])),
            [65, 67, 4_099, 4_103]
        );
    }

    #[test]
    fn idletime_and_freq_report_tracked_usage() {
        let used_at = UnixMs(60_000);
        for (usage, idle, freq) in [
            (AccessInfo::Tracked { used_at: UnixMs(90_999), frequency: 7 }, ":0", ":7"),
            (AccessInfo::Tracked { used_at, frequency: 0 }, ":30", ":0"),
            (AccessInfo::Untracked, ":0", "-ERR An LFU maxmemory policy is not selected"),
        ] {
            assert_eq!(invoke(object_idletime, usage, b"k"), idle, "{usage:?}");
            assert!(invoke(object_freq, usage, b"k").starts_with(freq), "{usage:?}");
            assert_eq!(invoke(object_idletime, usage, b"none"), "$-1");
            assert_eq!(invoke(object_freq, usage, b"none"), "$-1");
        }
    }

    #[test]
    fn describing_cold_value_does_not_load_it() {
        let cold = AccessInfo::Tracked { used_at: UnixMs(0), frequency: 0 };
        assert_eq!(invoke(memory_usage, cold, b"k"), ":48");
        assert_eq!(invoke(object_encoding, cold, b"k"), "$3\r\nraw");
    }
}
