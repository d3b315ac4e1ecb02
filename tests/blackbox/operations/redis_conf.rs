//! A node that is started with a `redis.conf`.

use std::fs;

use crate::support::client::{Client, Value};
use crate::support::hosts::free_ports;
use crate::support::single_node::SingleNode;

#[test]
fn node_runs_from_redis_conf_and_rewrites_it_in_the_same_form() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let path = dir.path().join("redis.conf");
    let kept = format!(
        "# ours\r\nBIND 127.0.0.1 -::1\r\nport {}\r\ncluster-port {}\r\ndir data\r\nsave 60 1\r\n",
        ports[0], ports[1]
    );
    fs::write(&path, format!("{kept}requirepass 'old one'\r\n")).unwrap();
    let start = || SingleNode::start(dir.path(), &["--config", "redis.conf"]);
    let login = |password| {
        let mut client = Client::connect(([127, 0, 0, 1], ports[0]).into()).unwrap();
        assert_eq!(client.call(&["AUTH", password]).unwrap(), Value::ok());
        client
    };

    let node = start().unwrap();
    assert!(node.log_text().contains("these directives have no effect here: save"));
    let mut client = login("old one");
    for command in ["SET k v", "CONFIG SET requirepass new maxmemory 1gb", "CONFIG REWRITE"] {
        assert_eq!(client.run(command).unwrap(), Value::ok(), "{command}");
    }
    node.terminate();
    let rewritten = format!("{kept}requirepass new\r\nmaxmemory 1073741824\r\n");
    assert_eq!(fs::read_to_string(&path).unwrap(), rewritten);
    assert!(dir.path().join("data/log").is_dir());

    let node = start().unwrap();
    assert_eq!(login("new").run("GET k").unwrap(), Value::bulk("v"));
    drop(node);

    fs::write(&path, rewritten + "rename-command FLUSHALL \"\"\r\n").unwrap();
    assert!(start().unwrap_err().contains("redis.conf, line 9: rename-command is not supported"));
}

#[test]
fn comments_in_latin_1_are_read_and_rewritten_unchanged() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let path = |name| dir.path().join(name);
    let settings = format!("bind 127.0.0.1\nport {}\ncluster-port {}\n", ports[0], ports[1]);
    let conf = [b"# \xE4\n", settings.as_bytes(), b"include more\n# \xF6\n  # \xFC"].concat();
    fs::write(path("redis.conf"), &conf).unwrap();
    fs::write(path("more"), b"# \xE4\naclfile users.acl\n").unwrap();
    fs::write(path("users.acl"), b"# \xE4\nuser shop on nopass +@all\n").unwrap();
    let _node = SingleNode::start(dir.path(), &["--config", "redis.conf"]).unwrap();
    let mut client = Client::connect(([127, 0, 0, 1], ports[0]).into()).unwrap();
    for command in ["AUTH shop any", "CONFIG SET timeout 70", "CONFIG REWRITE"] {
        assert_eq!(client.run(command).unwrap(), Value::ok(), "{command}");
    }
    assert_eq!(fs::read(path("redis.conf")).unwrap(), [&conf[..], b"\ntimeout 70\n"].concat());
}
