//! Tests of resolving settings from flags, the environment and the file.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::*;
use crate::descriptor::server_command;
use crate::error::ConfigError;
use crate::source::SettingSources;

/// Reads settings from flags and environment variables.
fn read(flags: &[&str], variables: &[(&str, &str)]) -> Result<Settings, ConfigError> {
    let variables = variables.iter().map(|(name, text)| (name.into(), text.into()));
    let line = std::iter::once("server").chain(flags.iter().copied());
    let matches = server_command().try_get_matches_from(line).unwrap();
    Settings::read(&SettingSources::gather(&matches, variables)?)
}

fn error_of(flags: &[&str], variables: &[(&str, &str)]) -> String {
    read(flags, variables).unwrap_err().to_string()
}

/// A temporary directory with one file in it.
fn file(name: &str, text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    (dir, path.to_str().unwrap().to_owned())
}

#[test]
fn defaults_give_one_node_on_loopback() {
    let settings = read(&[], &[]).unwrap();
    assert_eq!((settings.node, settings.port, settings.peer_port), (NodeId(1), 6_379, 16_379));
    assert_eq!(settings.members.len(), 1);
    assert_eq!(settings.own_member().host, "127.0.0.1");
    assert_eq!(settings.own_member().peer_port, 16_379);
    assert_eq!(settings.contract(), Contract::default());
    assert_eq!((settings.vnodes, settings.maxclients), (256, 10_000));
    assert_eq!(settings.request_timeout, Duration::from_secs(2));
    assert_eq!((settings.timeout, settings.tcp_keepalive), (None, Some(Duration::from_secs(300))));
    assert_eq!(settings.data_dir, PathBuf::from("kvorum-data/n1"));
    assert_eq!((settings.maxmemory, settings.fsync), (0, FsyncPolicy::Everysec));
    assert_eq!(settings.stream_backlog_size, 64 << 20);
    assert_eq!(settings.stream_backlog_age, Duration::from_secs(600));
    assert_eq!((settings.segment_size, settings.accept_damage), (64 << 20, false));
    assert_eq!(settings.lanes, 1);
    assert!(settings.warnings().is_empty());
}

#[test]
fn flag_overrides_environment_overrides_file() {
    let (_dir, path) = file("k.toml", "port = 1001\nmaxclients = 11\ntimeout = 12\n");
    let settings = read(
        &["--config", &path, "--port", "1003"],
        &[("KVORUM_PORT", "1002"), ("KVORUM_MAXCLIENTS", "22")],
    )
    .unwrap();
    assert_eq!(settings.port, 1_003);
    assert_eq!(settings.maxclients, 22);
    assert_eq!(settings.config, Some(PathBuf::from(&path)));
    assert_eq!(settings.timeout, Some(Duration::from_secs(12)));
    let settings = read(&[], &[("KVORUM_CONFIG", &path)]).unwrap();
    assert_eq!(settings.port, 1_001);
}

#[test]
fn storage_settings_use_redis_names() {
    let flags = ["--maxmemory", "100MB", "--maxmemory-policy", "NOEVICTION", "--appendonly", "yes"];
    let settings = read(&flags, &[("KVORUM_LANES", "3")]).unwrap();
    assert_eq!((settings.maxmemory, settings.lanes), (100 << 20, 3));
    assert_eq!(read(&["--threads", "9"], &[]).unwrap().lanes, 1, "alone");
    let two = ["--threads", "9", "--node-id", "1", "--members", "1=a:6379,2=b:6379"];
    assert_eq!(read(&two, &[]).unwrap().lanes, 1, "together");
    assert_eq!(read(&two, &[("KVORUM_LAYOUT", "spread")]).unwrap().lanes, 4);
    assert_eq!(read(&["--threads", "1"], &[]).unwrap().lanes, 1);
    assert!(
        read(&["--accept-damage", "yes"], &[]).unwrap().warnings()[0].contains("accept-damage")
    );
}

#[test]
fn layout_defaults_to_together_if_every_node_holds_every_key() {
    let members = "1=a:1000,2=b:1000,3=c:1000";
    for (more, flags, layout) in [
        ("", &[][..], Ok(Layout::Together)),
        (",4=d:1000;weight=0", &[], Ok(Layout::Together)),
        (",4=d:1000", &[], Ok(Layout::Spread)),
        ("", &["--layout", "spread"], Ok(Layout::Spread)),
        ("", &["--layout", "Together"], Ok(Layout::Together)),
        ("", &["--layout", "alone"], Err("must be together or spread")),
        ("", &["--layout", "together", "--n", "2"], Ok(Layout::Together)),
    ] {
        let members = format!("{members}{more}");
        let all: Vec<&str> = ["--node-id", "1", "--members", &members]
            .into_iter()
            .chain(flags.iter().copied())
            .collect();
        match (read(&all, &[]), layout) {
            (Ok(settings), Ok(layout)) => assert_eq!(settings.layout, layout, "{all:?}"),
            (Err(why), Err(message)) => assert!(why.to_string().contains(message), "{why}"),
            (read, _) => panic!("{all:?}: {read:?}"),
        }
    }
    assert_eq!(read(&[], &[]).unwrap().layout, Layout::Together, "alone");
}

#[test]
fn fsync_is_another_name_of_appendfsync() {
    let (_dir, path) = file("k.toml", "fsync = \"no\"\n");
    let fsync = |flags: &[&str], variables: &[(&str, &str)]| {
        read(&[&["--config", &path], flags].concat(), variables).unwrap().fsync
    };
    assert_eq!(fsync(&[], &[]), FsyncPolicy::No);
    assert_eq!(fsync(&[], &[("KVORUM_FSYNC", "ALWAYS")]), FsyncPolicy::Always);
    let both = [("KVORUM_FSYNC", "no"), ("KVORUM_APPENDFSYNC", "everysec")];
    assert_eq!(fsync(&[], &both), FsyncPolicy::Everysec);
    assert_eq!(fsync(&["--fsync", "always"], &both), FsyncPolicy::Always);
    assert_eq!(
        error_of(&["--fsync", "x"], &[]),
        "appendfsync = \"x\" (flag --appendfsync): must be one of everysec, always, no"
    );
}

#[test]
fn errors_name_setting_value_and_origin() {
    let (_dir, path) = file("k.toml", "vnodes = 48\n");
    let text = error_of(&["--config", &path], &[]);
    assert_eq!(
        text,
        format!("vnodes = \"48\" (file {path}, line 1): must be a power of two from 1 to 4096")
    );
    assert_eq!(
        error_of(&["--port", "70000"], &[]),
        "port = \"70000\" (flag --port): must be a port from 1 to 65535"
    );
    assert_eq!(
        error_of(&[], &[("KVORUM_PORT", "70000")]),
        "port = \"70000\" (environment variable KVORUM_PORT): must be a port from 1 to 65535"
    );
    for (flags, why) in [
        (&["--w", "4"][..], "w = \"4\" (flag --w): w = 4 is more than n = 3"),
        (&["--n", "2", "--r", "3"], "r = \"3\" (flag --r): r = 3 is more than n = 2"),
        (&["--n", "0"], "n = \"0\" (flag --n): must be a whole number from 1 to 16"),
        (&["--r", "-1"], "r = \"-1\" (flag --r): must be a whole number from 1 to 16"),
        (
            &["--port", "60000"],
            "port = \"60000\" (flag --port): the peer port would be 60000 + 10000",
        ),
        (&["--port", "7", "--peer-port", "7"], "must differ"),
        (&["--bind", "localhost"], "must be an IP address"),
        (&["--port", "0"], "unless unixsocket or tls-port is set"),
        (&["--tls-port", "7"], "needs tls-cert-file and tls-key-file"),
        (&["--tls-port=7", "--tls-cert-file=c", "--tls-key-file=k", "--bind=*"], "needs a secret"),
        (&["--tls-cluster", "yes"], "needs tls-cert-file and tls-key-file"),
        (&["--tls-cluster=yes", "--tls-cert-file=c", "--tls-key-file=k", "--bind=*"], "a secret"),
        (
            &[
                "--tls-port=7",
                "--tls-cert-file=c",
                "--tls-key-file=k",
                "--bind=*",
                "--secret=s",
                "--secret-also=",
            ],
            "no empty secret-also",
        ),
        (&["--peer-encryption", "yes"], "must be off, prefer or require"),
        (&["--tls-protocols", "TLSv1.1"], "must name TLSv1.2, TLSv1.3 or both"),
        (
            &["--protected-mode", "yes", "--bind", "::", "--join", "h:1"],
            "set secret or requirepass",
        ),
        (&["--sentinel-port", "16379"], "must differ from peer-port"),
        (&["--unixsocketperm", "778"], "must be permissions in octal"),
        (&["--threads", "0"], "must be a whole number from 1 to 1024"),
        (&["--proto-max-bulk-len", "1gb"], "from 1mb to 512mb"),
        (&["--maxmemory", "many"], "must be a size such as 64mb"),
        (&["--maxmemory-policy", "lru"], "must be one of volatile-lru, "),
        (&["--appendonly", "no"], "must be yes: the log is where the data is"),
        (&["--appendfsync", "often"], "must be one of everysec, always, no"),
        (&["--segment-size", "2gb"], "from 1mb to 1gb"),
        (&["--lanes", "65"], "must be a whole number from 1 to 64"),
        (&["--accept-damage", "perhaps"], "must be yes or no"),
        (&["--log-format", "xml"], "must be text or json"),
        (&["--log", "a=b=c"], "must be a log filter"),
        (
            &["--log", "warning"],
            "\"warning\" is not a log level: must be error, warn, info, debug, trace",
        ),
        (&["--log", "kvorum::peer=debug, infoo"], "\"infoo\" is not a log level"),
        (&["--log", "info,kvorum=infoo"], "must be a log filter"),
        (&["--cluster", "a b"], "letters, digits"),
        (&["--node-id", "0"], "must be a whole number from 1 to 65535"),
        (&["--secret", ""], "secret = \"***\" (flag --secret): must not be empty"),
        (&["--secret", "x", "--secret-file", "y"], "cannot be given together"),
        (&["--secret-file", "/no/such/file"], "must be a readable file"),
        (&["--config", "/no/such/file"], "/no/such/file cannot be read"),
    ] {
        let text = error_of(flags, &[]);
        assert!(text.contains(why), "{flags:?}: {text}");
    }
}

#[test]
fn file_accepts_member_tables() {
    let (_dir, path) = file(
        "k.toml",
        r#"
            node-id = 2
            n = 2
            proto-max-bulk-len = "1mb"
            [[member]]
            id = 1
            host = "10.0.0.1"
            [[member]]
            id = 2
            host = "::1"
            port = 7000
            zone = "b"
            peer-port = 7001
            weight = 3
        "#,
    );
    let settings = read(&["--config", &path], &[]).unwrap();
    assert_eq!((settings.node, settings.port, settings.peer_port), (NodeId(2), 7_000, 7_001));
    assert_eq!(settings.own_member().host, "::1");
    assert_eq!(settings.proto_max_bulk_len, 1 << 20);
    let texts: Vec<String> = settings.members.iter().map(member_text).collect();
    assert_eq!(
        texts,
        ["1=10.0.0.1:6379@16379;zone=default;weight=1", "2=[::1]:7000@7001;zone=b;weight=3",]
    );
}

#[test]
fn invalid_files_are_rejected() {
    for (text, why) in [
        ("port = ", "is not TOML"),
        ("n = 2\nport\u{a0}= 1", "line 2 has a non-ASCII space"),
        ("\ncolour = 1", "k.toml, line 2: colour is not a setting"),
        (
            "port = 1\nmaxmemroy = 1",
            "k.toml, line 2: maxmemroy is not a setting; did you mean maxmemory?",
        ),
        ("password = \"x\"", "line 1: password is not a setting; did you mean requirepass?"),
        (
            "[server]\nport = 1",
            "line 1: server is not a setting; settings must be at the top level",
        ),
        ("config = \"x\"", "line 1: config is not a setting"),
        ("[[member]]\nname = 1", "line 2: a member has no name; valid keys are id, host, port"),
        ("member = [1]", "line 1: a member must be a [[member]] table"),
        ("n = 2\nport = [1]", "port = \"[1]\" (file "),
        ("n = 2\nport = [1]", "k.toml, line 2): must be a port"),
        ("port = 99999999999999999999", "port = \"99999999999999999999\""),
        (
            "members = \"1=a:6379\"\n[[member]]\nhost = \"b\"",
            "line 2: members (line 1) and member are one setting: keep one of them",
        ),
        (
            "appendfsync = \"no\"\nfsync = \"always\"",
            "line 2: appendfsync (line 1) and fsync are one setting",
        ),
    ] {
        let (_dir, path) = file("k.toml", text);
        let refused = error_of(&["--config", &path], &[]);
        assert!(refused.contains(why), "{text}: {refused}");
    }
}

#[test]
fn file_accepts_crlf_and_bom_but_not_other_encodings() {
    let text = "port = 7000\nappendonly = true\naccept-damage = true\n";
    let crlf = text.replace('\n', "\r\n");
    for text in [text, &crlf, &format!("\u{feff}{text}"), &format!("\u{feff}{crlf}")] {
        let (_dir, path) = file("k.toml", text);
        let settings = read(&["--config", &path], &[]).unwrap();
        assert_eq!((settings.port, settings.accept_damage), (7_000, true), "{text:?}");
    }
    let (dir, path) = file("k.toml", "");
    let warnings = read(&["--config", &path], &[]).unwrap().warnings();
    assert_eq!(warnings, [format!("{path} holds no setting")]);
    std::fs::write(&path, b"cluster = \"caf\xE9\"").unwrap();
    let message = error_of(&["--config", &path], &[]);
    assert!(message.contains("cannot be read: line 1 is not UTF-8, perhaps Latin-1"), "{message}");
    let message = error_of(&["--secret-file", &path], &[]);
    assert!(message.contains("line 1 is not UTF-8"), "{message}");
    drop(dir);
}

#[test]
fn empty_variable_is_unset_except_for_credentials() {
    let empty: Vec<String> = SETTINGS
        .iter()
        .filter(|descriptor| !descriptor.is_credential())
        .flat_map(SettingDescriptor::variables)
        .collect();
    let empty: Vec<(&str, &str)> = empty.iter().map(|name| (name.as_str(), "")).collect();
    assert_eq!(read(&[], &empty), read(&[], &[]));
    for name in ["KVORUM_REQUIREPASS", "KVORUM_SECRET", "KVORUM_SECRET_FILE"] {
        let message = error_of(&[], &[(name, "")]);
        let why = format!("(environment variable {name}): must not be empty; unset it");
        assert!(message.contains(&why), "{message}");
    }
}

#[test]
fn misspelt_variable_is_reported() {
    for (name, meant) in [
        ("KVORUM_REQUIREPAS", "KVORUM_REQUIREPASS"),
        ("KVORUM_REQUIRE_PASS", "KVORUM_REQUIREPASS"),
        ("kvorum_requirepass", "KVORUM_REQUIREPASS"),
        ("KVORUM_PASSWORD", "KVORUM_REQUIREPASS"),
        ("KVORUM_MAX_MEMORY", "KVORUM_MAXMEMORY"),
    ] {
        let message = error_of(&[], &[(name, "x")]);
        let why =
            format!("the environment variable {name} is not a setting; did you mean {meant}?");
        assert_eq!(message, why);
    }
    let strange = read(&[], &[("KVORUM_VERSION", "0.1.0")]).unwrap();
    let why = "the environment variable KVORUM_VERSION is not a setting and is ignored";
    assert_eq!(strange.warnings(), [why]);
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let of_services = [
        ("KVORUM_SERVICE_HOST", "10.0.0.1"),
        ("KVORUM_SERVICE_PORT", "6379"),
        ("KVORUM_SERVICE_PORT_REDIS", "6379"),
        ("KVORUM_PORT", "tcp://10.0.0.1:6379"),
        ("KVORUM_PORT_6379_TCP", "tcp://10.0.0.1:6379"),
        ("KVORUM_PORT_6379_TCP_PROTO", "tcp"),
        ("KVORUM_PORT_6379_TCP_PORT", "6379"),
        ("KVORUM_PORT_6379_TCP_ADDR", "10.0.0.1"),
        // A service called kvorum-peer.
        ("KVORUM_PEER_SERVICE_HOST", "10.0.0.2"),
        ("KVORUM_PEER_PORT", "tcp://10.0.0.2:16379"),
        ("KVORUM_PEER_PORT_16379_TCP", "tcp://10.0.0.2:16379"),
    ];
    assert_eq!(read(&[], &of_services), read(&[], &[]));
}

#[test]
fn invisible_characters_in_secret_are_kept_with_warning() {
    let (_dir, path) = file("secret", "\u{feff}hush \r\n");
    let settings = read(&["--secret-file", &path], &[("KVORUM_REQUIREPASS", "word\n")]).unwrap();
    assert_eq!(settings.secret, Some(Secret::new("\u{feff}hush ")));
    let warnings = settings.warnings();
    assert!(warnings[0].starts_with("secret ends with a space"), "{warnings:?}");
    assert!(warnings[1].starts_with("requirepass ends with a line end"), "{warnings:?}");
}

const THREE: &str = "1=127.0.0.1:6379,2=127.0.0.1:6380,3=10.0.0.3:6379";

#[test]
fn a_node_finds_itself_among_the_members() {
    let node = |flags: &[&str]| {
        let settings = read(&[&["--members", THREE], flags].concat(), &[]).unwrap();
        (settings.node.0, settings.port, settings.own_member().host.clone())
    };
    assert_eq!(node(&[]), (1, 6_379, "127.0.0.1".to_owned()));
    assert_eq!(node(&["--port", "6380"]), (2, 6_380, "127.0.0.1".to_owned()));
    assert_eq!(node(&["--node-id", "2"]), (2, 6_380, "127.0.0.1".to_owned()));
    assert_eq!(node(&["--bind", "0.0.0.0", "--announce-host", "10.0.0.3"]).0, 3);
    assert_eq!(node(&["--bind", "127.0.0.1 10.0.0.9", "--port", "6380"]).0, 2);
    let unknown = error_of(&["--members", THREE, "--port", "9"], &[]);
    assert!(unknown.contains("no member is 127.0.0.1:9"), "{unknown}");
}

#[test]
fn clients_and_peers_may_find_a_node_at_different_places() {
    let own = |flags: &[&str]| {
        let settings = read(&[&["--port", "7000", "--node-id", "2"], flags].concat(), &[]).unwrap();
        let clients = settings.announce_client.as_ref().map(ToString::to_string);
        (member_text(settings.own_member()), clients.unwrap_or_default())
    };
    let found = |flags: &[&str], member: &str, clients: &str| {
        let member = format!("2={member};zone=default;weight=1");
        assert_eq!(own(flags), (member, clients.to_owned()), "{flags:?}");
    };
    found(&["--announce-host", "a"], "a:7000@17000", "");
    found(&["--announce-client", "c"], "127.0.0.1:7000@17000", "c:7000");
    found(&["--announce-host", "a", "--announce-peer", "p"], "p:7000@17000", "");
    found(&["--announce-peer", "p:9", "--announce-client", "p:8"], "p:8@9", "p:8");
    found(&["--announce-peer", "p:9", "--announce-client", "c:8"], "p:7000@9", "c:8");
    found(&["--members", THREE, "--announce-peer", "p:9"], "p:6380@9", "");
}

#[test]
fn node_not_in_members_joins_them() {
    let joins = |flags: &[&str]| {
        let flags = [&["--members", THREE, "--node-id", "9", "--port", "7000"], flags].concat();
        let settings = read(&flags, &[]).unwrap();
        let own = settings.own_member().clone();
        assert_eq!((&*settings.members, own.client_port), (&[own.clone()][..], 7_000));
        (settings.join.unwrap(), settings.layout)
    };
    let founders = "127.0.0.1:6379,127.0.0.1:6380,10.0.0.3:6379";
    assert_eq!(joins(&[]), (founders.to_owned(), Layout::Spread));
    assert_eq!(joins(&["--join", "h:1", "--n", "4"]), ("h:1".to_owned(), Layout::Together));
    assert_eq!(read(&["--members", THREE, "--node-id", "2"], &[]).unwrap().join, None);
    let message = error_of(&["--join", "h:1,h"], &[]);
    assert!(message.ends_with("must be HOST:PORT"), "{message}");
}

#[test]
fn a_cluster_has_up_to_250_members() {
    let list = |count: usize| {
        (1..=count).map(|id| format!("{id}=h{id}:6379")).collect::<Vec<_>>().join(",")
    };
    assert_eq!(read(&["--node-id", "1", "--members", &list(250)], &[]).unwrap().members.len(), 250);
    let message = error_of(&["--node-id", "1", "--members", &list(251)], &[]);
    assert!(message.ends_with("(flag --members): must be at most 250 members"), "{message}");
}

#[test]
fn node_on_all_addresses_finds_itself_by_an_address_of_its_machine() {
    // Linux has all of 127.0.0.0/8, and 240.0.0.0/4 is reserved.
    let flags = |members| ["--bind", "0.0.0.0", "--members", members];
    let none = error_of(&flags("240.0.0.1:6379,240.0.0.2:6379"), &[]);
    assert!(none.contains("no member is on port 6379 of an address of this machine"), "{none}");
    if cfg!(target_os = "linux") {
        assert_eq!(read(&flags("240.0.0.1:6379,127.0.0.2:6379"), &[]).unwrap().node.0, 2);
        let both = error_of(&flags("127.0.0.2:6379,127.0.0.3:6379"), &[]);
        assert!(both.contains("of n1 and n2: set --node-id"), "{both}");
    }
}

#[test]
fn node_that_does_not_listen_on_its_own_entry_warns() {
    let warns = |bind, members| {
        let settings = read(&["--node-id", "1", "--bind", bind, "--members", members], &[]);
        settings.unwrap().warnings().iter().any(|line| line.ends_with("set --bind"))
    };
    let (by_address, by_name) = ("10.0.0.1:6379,10.0.0.2:6379", "a:6379,b:6379");
    assert!(warns("127.0.0.1", by_address) && warns("10.0.0.2", by_address));
    assert!(warns("::*", by_address) && warns("127.0.0.1", by_name));
    assert!(!["10.0.0.1", "0.0.0.0", "::"].iter().any(|bind| warns(bind, by_address)));
    assert!(!warns("10.0.0.1", by_name) && !warns("127.0.0.1", "localhost:6379,b:6379"));
}

#[test]
fn risky_settings_give_warnings() {
    let two = read(&["--members", "127.0.0.1:6379,127.0.0.1:6380", "--bind", "0.0.0.0"], &[]);
    let warnings = two.unwrap().warnings();
    assert!(warnings[0].contains("N=3 R=1 W=2 (eventual) runs as N=2 R=1 W=1 (eventual)"));
    assert!(warnings[1].contains("no secret"));
    assert!(warnings[2].contains("0.0.0.0:6379"));
    let flags = ["--members", THREE, "--node-id", "2", "--port", "7000", "--secret", "x"];
    assert!(read(&flags, &[]).unwrap().warnings()[0].contains("listens on 7000 and 17000"));
}

#[test]
fn protected_mode_keeps_an_unauthenticated_peer_port_on_loopback() {
    for (flags, expected) in [
        (&["--bind", "* -::*"][..], Some("127.0.0.1 -::1")),
        (&["--bind", "10.0.0.1"], None),
        (&["--bind", "10.0.0.1", "--secret", "s"], Some("10.0.0.1")),
        (&["--bind", "10.0.0.1", "--requirepass", "p"], Some("10.0.0.1")),
    ] {
        let settings = read(flags, &[("KVORUM_PROTECTED_MODE", "yes")]).unwrap();
        assert_eq!(settings.peer_bind().map(|bind| bind.to_string()).as_deref(), expected);
    }
}

#[test]
fn secrets_are_read_and_never_shown() {
    let (_dir, path) = file("secret", "hush hush\r\n");
    let settings = read(&["--secret-file", &path, "--requirepass", "tell nobody"], &[]).unwrap();
    assert_eq!(settings.secret, Some(Secret::new("hush hush")));
    let shown = format!("{settings:?} {:?}", settings.server_arguments());
    assert!(!shown.contains("hush") && !shown.contains("nobody"), "{shown}");
    assert!(shown.contains("***"));
}

#[test]
fn also_settings_give_second_contract_and_secret() {
    let also = |flags: &[&str]| read(flags, &[]).unwrap().contract_also();
    assert_eq!(also(&["--r", "2", "--w", "2"]), None);
    assert_eq!(also(&["--r-also", "2"]), Contract::new(3, 2, 2).ok());
    assert_eq!(also(&["--n", "5", "--w-also", "4"]), Contract::new(5, 1, 4).ok());
    let message = error_of(&["--w-also", "4"], &[]);
    assert!(
        message.starts_with("w-also = \"4\" (flag --w-also): w = 4 is more than n = 3"),
        "{message}"
    );
    let (_dir, path) = file("secret", "new\n");
    let settings = read(&["--secret", "old", "--secret-also-file", &path], &[]).unwrap();
    assert_eq!(settings.secret_also, Some(Secret::new("new")));
    // A cluster that had no secret is given one.
    let settings = read(&["--secret", "new", "--secret-also", ""], &[]).unwrap();
    assert_eq!(settings.secret_also, Some(Secret::new("")));
    assert!(settings.warnings()[0].starts_with("secret-also is empty"));
}

#[test]
fn a_child_reads_the_same_settings() {
    #[rustfmt::skip]
    let flags = [
        "--members", "1=[::1]:7000@9000;region=eu;zone=a;weight=2,5=h:6379;region=us", "--node-id", "1", "--bind", "::1 -10.0.0.1",
        "--unixsocket", "/s", "--unixsocketperm", "770", "--sentinel-port", "7", "--sentinel-password", "q",
        "--aclfile", "/u", "--acl-users", "user a", "--audit-log", "/a",
        "--admin-port", "6", "--admin-bind", "::1", "--admin-hosts", "a.example,*",
        "--tls-port", "8", "--tls-cert-file", "a", "--tls-key-file", "b", "--tls-ca-cert-file", "c", "--tls-ca-cert-dir", "d",
        "--tls-client-cert-file", "e", "--tls-client-key-file", "f", "--tls-protocols", "TLSv1.3", "--tls-auth-clients", "optional",
        "--peer-port", "9001", "--announce-host", "me", "--announce-client", "you:7", "--announce-peer", "[::1]", "--data-dir", "/d", "--threads", "3",
        "--cluster", "c", "--join", "h:7", "--region", "eu", "--home", "us", "--zone", "b", "--weight", "0", "--secret", "s", "--vnodes", "64", "--n", "5", "--r", "3", "--w", "3",
        "--layout", "spread", "--level", "quorum", "--secret-also", "t", "--r-also", "2", "--w-also", "4",
        "--maxmemory", "100mb", "--appendfsync", "always", "--segment-size", "2mb", "--lanes", "7",
        "--hold-upgrade", "yes", "--accept-damage", "yes", "--request-timeout-ms", "9", "--exchange-interval", "4", "--exchange-rate", "2mb", "--hints-max", "9mb", "--set-aside-days", "9", "--remove-lost-after", "9", "--requirepass", "p", "--maxclients", "8", "--timeout", "7",
        "--tcp-keepalive", "0", "--proto-max-bulk-len", "2mb", "--client-query-buffer-limit", "3mb",
        "--notify-keyspace-events", "KEA", "--slowlog-log-slower-than", "-1",
        "--linger-us", "7", "--slowlog-max-len", "9", "--latency-monitor-threshold", "3", "--client-output-buffer-limit", "0", "--log", "debug", "--log-format", "json",
    ];
    let parent = read(&flags, &[]).unwrap();
    let arguments: Vec<String> =
        parent.server_arguments().into_iter().map(|one| one.into_string().unwrap()).collect();
    assert_eq!(arguments[0], "server");
    let flags: Vec<&str> = arguments[1..].iter().map(String::as_str).collect();
    let variables = parent.server_environment();
    let variables: Vec<(&str, &str)> =
        variables.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    assert_eq!(read(&flags, &variables), Ok(parent));
    // Every setting is passed, except secrets and files that have been read.
    for descriptor in SETTINGS {
        let absent = descriptor.secret
            || ["config", "secret-file", "secret-also-file"].contains(&descriptor.name);
        assert_eq!(
            !flags.contains(&&*format!("--{}", descriptor.name)),
            absent,
            "{}",
            descriptor.name
        );
    }
}

/// A released version's file with all its settings is still accepted, means the same, and can be
/// given as flags or variables instead.
#[test]
fn settings_of_a_released_version_mean_the_same() {
    for version in ["056c764", "32b84df", "7fadfef4", "5e1c5cde", "485c031b"] {
        let root = env!("CARGO_MANIFEST_DIR");
        assert_settings_mean_the_same(&format!(
            "{root}/../../tests/released/{version}/settings.toml"
        ));
    }
}

fn assert_settings_mean_the_same(path: &str) {
    let given: toml::Table = std::fs::read_to_string(path).unwrap().parse().unwrap();
    let text = |value: &toml::Value| value.as_str().map_or(value.to_string(), str::to_owned);
    let given: BTreeMap<&str, String> =
        given.iter().map(|(name, value)| (name.as_str(), text(value))).collect();
    let from_file = read(&["--config", path], &[]).expect("what was a setting is one");
    let arguments = from_file.server_arguments();
    for (name, text) in &given {
        let shown = match *name {
            // This setting is now printed with its soft limit too.
            "client-output-buffer-limit" => format!("normal {text} 0 0 pubsub 33554432 8388608 60"),
            _ => text.clone(),
        };
        let argument = [OsString::from(format!("--{name}")), shown.into()];
        assert!(arguments.windows(2).any(|pair| *pair == argument), "{name} = {text}");
    }
    let flags = given.iter().flat_map(|(name, text)| [format!("--{name}"), text.clone()]);
    let flags: Vec<String> = flags.collect();
    let from_flags = read(&flags.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
    let variables = given.iter().map(|(name, text)| {
        (format!("KVORUM_{}", name.to_uppercase().replace('-', "_")), text.as_str())
    });
    let variables: Vec<(String, &str)> = variables.collect();
    let variables: Vec<(&str, &str)> =
        variables.iter().map(|(name, text)| (name.as_str(), *text)).collect();
    let expected = Ok(Settings { config: None, ..from_file });
    assert_eq!((&from_flags, &read(&[], &variables)), (&expected, &expected));
}

#[test]
fn docs_list_every_setting() {
    let page = include_str!("../../../docs/configuration.md");
    for descriptor in SETTINGS {
        let line = format!(
            "| `--{}` | `{}` | {} |",
            descriptor.name,
            descriptor.variable(),
            descriptor.default_text()
        );
        assert!(page.contains(&line), "docs/configuration.md lacks the line {line}");
    }
}

#[test]
fn help_lists_every_setting() {
    let help = server_command().render_help().to_string();
    for descriptor in SETTINGS {
        assert!(
            help.contains(&format!("--{} ", descriptor.name)) && help.contains(descriptor.group)
        );
    }
    assert!(help.contains("Example"));
    server_command().debug_assert();
}
