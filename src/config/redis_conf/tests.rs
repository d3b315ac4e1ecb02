//! Tests of reading and rewriting `redis.conf`.

use std::fs;
use std::time::{Duration, Instant};

use fastrand::Rng;
use tempfile::TempDir;

use super::rewrite::with_values;
use super::syntax::quote;
use super::users::password_hash;
use super::*;
use crate::descriptor::server_command;
use crate::secret::Secret;
use crate::settings::Settings;
use crate::source::SettingSources;

/// A directory for a `redis.conf` and its includes.
struct ConfDir(TempDir);

impl ConfDir {
    fn new() -> ConfDir {
        ConfDir(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    fn read_with(&self, text: impl AsRef<[u8]>, flags: &[&str]) -> Result<Settings, String> {
        let path = self.path("redis.conf");
        fs::write(&path, text).unwrap();
        let line = [&["server", "--config", &path], flags].concat();
        let matches = server_command().try_get_matches_from(line).unwrap();
        let settings = SettingSources::gather(&matches, []).and_then(|all| Settings::read(&all));
        settings.map_err(|why| why.to_string().replace(&self.path(""), ""))
    }

    fn read(&self, text: impl AsRef<[u8]>) -> Result<Settings, String> {
        self.read_with(text, &[])
    }

    fn rewrite(&self, text: &str, name: &str, value: &str) -> Result<String, String> {
        let values = [(find_setting(name).unwrap(), value.to_owned())];
        with_values(Path::new(&self.path("redis.conf")), text, &values)
    }
}

const PRODUCTION: &str = "# a cache\nbind 10.0.0.5 -::1\nport 7000\ndaemonize yes\nlogfile \"\"\n\
    loglevel warning\ndir /srv/cache\ndbfilename cache.rdb\nappendonly yes\nsave 900 1\n\
    save 60 1000\nunixsocket run/s\nunixsocketperm 770\nrequirepass \"a b\"\nmaxmemory 1gb\n\
    maxmemory 2GB\nlua-time-limit 9\nhash-max-ziplist-entries 9\ntls-port 0\nreplicaof no one\n\
    client-output-buffer-limit normal 1mb 0 0\nclient-output-buffer-limit slave 9 9 9\n\
    client-output-buffer-limit pubsub 3 2 1\n";

#[test]
fn directives_become_settings_and_the_rest_is_listed_once() {
    let dir = ConfDir::new();
    let settings = dir.read(PRODUCTION).unwrap();
    assert_eq!((settings.bind.to_string(), settings.port), ("10.0.0.5 -::1".to_owned(), 7_000));
    assert_eq!((settings.maxmemory, &*settings.log), (2 << 30, "warn"));
    assert_eq!(settings.requirepass, Some(Secret::new("a b")));
    assert_eq!(settings.unixsocket, Some("/srv/cache/run/s".into()));
    assert_eq!(settings.busy_reply_threshold, Duration::from_millis(9));
    assert_eq!(settings.client_output_buffer_limit.to_string(), "normal 1048576 0 0 pubsub 3 2 1");
    assert_eq!(settings.data_dir, Path::new("/srv/cache"));
    let remarks: Vec<&str> =
        settings.without_effect.iter().map(|remark| remark.split_once(": ").unwrap().1).collect();
    let listed = "these directives have no effect here: save, hash-max-ziplist-entries, logfile, \
                  replicaof";
    assert_eq!(remarks[0], "daemonize is ignored: Kvorum stays in the foreground");
    assert!(remarks.len() == 2 && remarks[1].starts_with(listed), "{remarks:?}");

    let moved = dir.read_with(PRODUCTION, &["--data-dir", "/new"]).unwrap();
    let (dir, dbfilename) = (Some("/srv/cache".into()), "cache.rdb".to_owned());
    let files = RedisFiles { dir, dbfilename, appendonly: Some(true), ..RedisFiles::default() };
    assert_eq!((moved.data_dir, moved.redis_files), ("/new".into(), files));
}

#[test]
fn file_without_bind_listens_everywhere_in_protected_mode() {
    let settings = ConfDir::new().read("port 7000").unwrap();
    assert_eq!((&*settings.bind.to_string(), settings.protected_mode), ("0.0.0.0 -::*", true));
}

#[test]
fn toml_is_never_taken_for_redis_conf() {
    for (name, text, expected) in [
        ("a.conf", "", false),
        ("a.conf", "# port 1\n", false),
        ("a.conf", "port = 1\nbind x", false),
        ("a.conf", "port=", false),
        ("a.conf", "[[member]\n", false),
        ("a.toml", "port 1", false),
        ("a", "\u{feff}# a = b\n\n\tport 1", true),
        ("a", "requirepass a=b", true),
    ] {
        assert_eq!(is_redis_conf(Path::new(name), text), expected, "{name}: {text}");
    }
}

#[test]
fn restrictions_and_mistakes_are_refused_with_their_line_and_without_passwords() {
    let dir = ConfDir::new();
    for (line, why) in [
        ("rename-command CONFIG hunter2", "rename-command is not supported"),
        ("user app on >hunter2 \"~a +@all\"", "user has a space"),
        ("tls-port 6380", "needs tls-cert-file"),
        ("tls-replication yes\ntls-cluster no", "needs tls-cert-file"),
        ("unixsocketgroup app", "unixsocketgroup is not supported"),
        ("slaveof 10.0.0.1 6379", "--members or --join"),
        ("cluster-enabled yes", "--members or --join"),
        ("sentinel auth-pass m hunter2", "Sentinel's own file"),
        ("requirepass hunter2 # old", "requirepass takes one value"),
        ("requirepass \"hunter2", "a quote is not closed"),
        ("requirepass \"hunter2\\xff\"", "not UTF-8"),
        ("requirepass\u{a0}hunter2", "non-ASCII character"),
        ("# old\rrequirepass hunter2", "carriage return"),
        ("requirepas hunter2", "did you mean requirepass?"),
        ("hunter2", "this is not a directive"),
        ("dbfilename ../x", "must be a file name"),
        ("maxmemory much", "must be a size"),
        ("include /dev/null", "not a regular file"),
        ("include /no/such/file", "include cannot read /no/such/file"),
    ] {
        let message = dir.read(format!("port 7000\n\n{line}\n")).unwrap_err();
        assert!(message.contains("redis.conf, line 3") && message.contains(why), "{message}");
        assert!(!message.contains("hunter2"), "{message}");
    }
    let member =
        dir.read_with("bind 127.0.0.1\nreplicaof a 1\ncluster-enabled yes", &["--join", "a:1"]);
    assert!(member.is_ok(), "{member:?}");
}

#[test]
fn cluster_enabled_no_is_the_setting() {
    let dir = ConfDir::new();
    assert!(dir.read("port 7000").unwrap().cluster_enabled);
    assert!(!dir.read("cluster-enabled yes\nCLUSTER-ENABLED No").unwrap().cluster_enabled);
}

#[test]
fn default_user_with_full_access_is_the_password() {
    let dir = ConfDir::new();
    let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    for (text, password) in [
        ("user default on nopass sanitize-payload ~* &* +@all", None),
        ("user default on nopass ~* +@all\nrequirepass abc", Some("abc")),
        ("user default on >Abc allkeys allchannels allcommands\nrequirepass x", Some("Abc")),
        (&format!("requirepass abc\nuser default on #{hash} ~* &* +@all"), Some("abc")),
    ] {
        assert_eq!(dir.read(text).unwrap().requirepass, password.map(Secret::new), "{text}");
    }
}

#[test]
fn default_user_gets_no_channels_that_the_file_denies() {
    let lines = |rules| {
        let text = format!("user default on nopass {rules}\nacl-pubsub-default resetchannels");
        ConfDir::new().read(text).unwrap().acl.lines.map(|lines| lines.reveal().to_owned())
    };
    assert_eq!(lines("~* +@all").as_deref(), Some("user default on nopass ~* +@all"));
    assert_eq!(lines("~* &* +@all"), None);
}

#[test]
fn other_user_lines_become_acl_users_without_clear_passwords() {
    let text = "user default off\nuser app on \">a b\" ~app:* \"(+get ~x)\"";
    let lines = ConfDir::new().read(text).unwrap().acl.lines.unwrap();
    let app = format!("user app on #{} ~app:* (+get ~x)", password_hash("a b"));
    assert_eq!(lines.reveal(), format!("user default off\n{app}"));
}

#[test]
fn includes_are_read_in_place_and_in_order() {
    let dir = ConfDir::new();
    fs::create_dir(dir.path("d")).unwrap();
    for (name, text) in [
        ("d/2.conf", "timeout 2\n"),
        ("d/1.conf", "\u{feff}timeout 1\r\nmaxclients 1\r\nport 1\r\n"),
        ("d/.hidden.conf", "nonsense"),
        ("bad", "\nmaxclients x"),
        ("loop", "include loop\ninclude loop"),
    ] {
        fs::write(dir.path(name), text).unwrap();
    }
    let read = |rest: &str| dir.read(format!("dir {}\n{rest}", dir.path("")));
    let settings = read("timeout 9\ninclude d/*.conf\ninclude none/*\nport 7000").unwrap();
    let timeout = Some(Duration::from_secs(2));
    assert_eq!((settings.timeout, settings.maxclients, settings.port), (timeout, 1, 7_000));
    assert!(read("include bad").unwrap_err().contains("(file bad, line 2)"));
    assert!(read("include loop").unwrap_err().contains("does a file include itself?"));
}

#[test]
fn other_encodings_are_named() {
    let dir = ConfDir::new();
    let utf16: Vec<u8> = "\u{feff}port 1".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let utf32: Vec<u8> =
        "\u{feff}port 1".chars().flat_map(|c| u32::from(c).to_le_bytes()).collect();
    for (bytes, name) in
        [(utf16, "UTF-16"), (utf32, "UTF-32"), (b"dir \xE4\nport 1".into(), "Latin-1")]
    {
        assert!(dir.read(bytes).unwrap_err().contains(name), "{name}");
    }
}

#[test]
fn rewrite_changes_only_the_lines_of_the_setting() {
    let dir = ConfDir::new();
    fs::write(dir.path("more"), "timeout 5\nuser default on >old ~* +@all").unwrap();
    let include = format!("include {}\n", dir.path("more"));
    let limit = "client-output-buffer-limit";
    for (before, name, value, after) in [
        ("port 1", "timeout", "7", "port 1\ntimeout 7\n"),
        ("timeout 1\n# a\nTIMEOUT\t2\nhz 1", "timeout", "7", "# a\ntimeout 7\nhz 1"),
        (
            "\u{feff}lua-time-limit 1\r\n",
            "busy-reply-threshold",
            "7",
            "\u{feff}lua-time-limit 7\r\n",
        ),
        (&format!("timeout 1\n{include}"), "timeout", "7", &format!("{include}timeout 7\n")),
        ("appendonly no\n", "appendonly", "yes", "appendonly no\n"),
        ("port 1\n", "notify-keyspace-events", "", "port 1\nnotify-keyspace-events \"\"\n"),
        (
            &format!("{limit} normal 0 0 0\n{limit} replica 1 1 1\n{limit} pubsub 2 2 2\n"),
            limit,
            "normal 5 0 0 pubsub 3 2 1",
            &format!("{limit} replica 1 1 1\n{limit} normal 5 0 0\n{limit} pubsub 3 2 1\n"),
        ),
        (
            "user default on >old ~* +@all\n",
            "requirepass",
            "a\nb",
            &format!(
                "user default on #{} ~* +@all\nrequirepass \"a\\x0ab\"\n",
                password_hash("a\nb")
            ),
        ),
    ] {
        assert_eq!(dir.rewrite(before, name, value).as_deref(), Ok(after));
    }
    let overridden = dir.rewrite(&include, "requirepass", "new");
    assert_eq!(overridden, Err("an included file overrides requirepass".to_owned()));
}

/// Runs `check` for 200 fixed seeds, or for `CONF_FUZZ_SECONDS` from `CONF_FUZZ_SEED` on.
fn for_each_seed(check: impl Fn(&ConfDir, &mut Rng)) {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect(name));
    let end =
        number("CONF_FUZZ_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let (dir, first) = (ConfDir::new(), number("CONF_FUZZ_SEED").unwrap_or(0));
    let mut seed = first;
    while end.map_or(seed < first + 200, |end| Instant::now() < end) {
        let run = std::panic::AssertUnwindSafe(|| check(&dir, &mut Rng::with_seed(seed)));
        assert!(std::panic::catch_unwind(run).is_ok(), "failed with CONF_FUZZ_SEED={seed}");
        seed += 1;
    }
    println!("{} seeds passed", seed - first);
}

fn pick<'a>(rng: &mut Rng, choices: &[&'a str]) -> &'a str {
    choices[rng.usize(..choices.len())]
}

fn random_text(rng: &mut Rng) -> String {
    let parts =
        ["a", "Z", " ", "\"", "'", "\\", "#", "\n", "\r", "\t", "\0", "é", "\u{a0}", "\\x41", "="];
    (0..rng.usize(..8)).map(|_| pick(rng, &parts)).collect()
}

/// `clean`, with other line ends, spaces, quotes, case and comments.
fn restyled(clean: &str, rng: &mut Rng) -> String {
    let mut text = pick(rng, &["", "\u{feff}"]).to_owned();
    for line in syntax::lines(clean) {
        text += pick(rng, &["", "", "\n", " \t\r\n", "  # it's \"x\r\n"]);
        text += pick(rng, &["", " ", "\t"]);
        for (at, word) in line.words().unwrap().iter().enumerate() {
            let word = if at == 0 && rng.bool() { word.to_uppercase() } else { word.clone() };
            let escaped = word.bytes().map(|byte| format!("\\x{byte:02X}"));
            text += &match rng.u8(..4) {
                0 => format!("'{word}'"),
                1 => format!("\"{word}\""),
                2 => format!("\"{}\"", escaped.collect::<Vec<_>>().concat()),
                _ => quote(&word),
            };
            text += pick(rng, &[" ", "\t", " \t "]);
        }
        text += pick(rng, &["\n", "\r\n"]);
    }
    text
}

#[test]
fn fuzz_restyled_file_means_the_same() {
    for_each_seed(|dir, rng| assert_eq!(dir.read(restyled(PRODUCTION, rng)), dir.read(PRODUCTION)));
}

#[test]
fn fuzz_rewritten_password_reads_back_and_nothing_else_changes() {
    for_each_seed(|dir, rng| {
        let user = pick(rng, &["", "user default on nopass ~* &* +@all\n"]);
        let (before, password) =
            (restyled(&format!("{user}{PRODUCTION}"), rng), random_text(rng) + "x");
        let after = dir.rewrite(&before, "requirepass", &password).unwrap();
        let requirepass = Some(Secret::new(&password));
        assert_eq!(dir.read(&after), Ok(Settings { requirepass, ..dir.read(&before).unwrap() }));
        assert_eq!(dir.rewrite(&after, "requirepass", &password), Ok(after));
    });
}

#[test]
fn fuzz_damaged_file_is_read_or_refused() {
    let words = [
        "\nuser default on ",
        " ~* ",
        " +@all ",
        " >",
        " #",
        "nopass",
        "\nbind ",
        "::",
        "-",
        "\n",
        "\nport ",
        "\ndatabases ",
        "\nloglevel ",
        "\nmembers ",
        "\nappendonly ",
        "\ncluster-port ",
        "\nclient-output-buffer-limit ",
        "99999999999999999999",
        "gb",
        "\u{feff}",
        "\"\"",
        "0",
    ];
    for_each_seed(|dir, rng| {
        let mut bytes =
            if rng.bool() { PRODUCTION.into() } else { restyled(PRODUCTION, rng).into_bytes() };
        for _ in 0..rng.usize(1..6) {
            let start = rng.usize(..=bytes.len());
            let end = bytes.len().min(start + rng.usize(..20) * rng.usize(..2));
            let new = match rng.u8(..8) {
                0 => vec![rng.u8(..)],
                1 | 2 => random_text(rng).into_bytes(),
                3 => bytes[rng.usize(..=start)..start].to_vec(),
                _ => pick(rng, &words).into(),
            };
            bytes.splice(start..end, new);
        }
        // Added afterwards, so that the damage cannot make it name files outside the directory.
        let include = format!("\ninclude {}*", dir.path(pick(rng, &["redis", "none", "[", "?"])));
        if rng.u8(..8) == 0 {
            bytes.extend(include.bytes());
        }
        match (dir.read(&bytes), std::str::from_utf8(&bytes)) {
            (Ok(before), Ok(text)) => {
                let after = dir.rewrite(text, "slowlog-max-len", "7").unwrap();
                assert_eq!(dir.read(after).map(|after| after.slowlog_max_len), Ok(7));
                before.warnings();
            }
            (Ok(_), Err(_)) => panic!("invalid UTF-8 was accepted"),
            (Err(why), _) => assert!(!why.is_empty()),
        }
    });
}
