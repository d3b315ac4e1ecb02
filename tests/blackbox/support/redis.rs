//! A real `redis-server` for one test. `scripts/test.sh` installs it.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use tempfile::TempDir;

use super::client::{Client, Value};
use super::hosts::free_ports;
use super::poll;

/// A running server with its own directory. It is killed when dropped.
pub(crate) struct Redis {
    process: Child,
    dir: TempDir,
    pub(crate) port: u16,
    /// The port of the cluster bus, if the server is in cluster mode.
    pub(crate) bus_port: u16,
}

impl Redis {
    /// Starts a server with these settings, one on each line.
    pub(crate) fn start(settings: &str) -> Redis {
        Redis::launch(tempfile::tempdir().expect("a directory"), settings)
    }

    /// Starts a server that loads an RDB file.
    pub(crate) fn load(file: &Path) -> Redis {
        let dir = tempfile::tempdir().expect("a directory");
        fs::copy(file, dir.path().join("dump.rdb")).expect("a copy");
        Redis::launch(dir, "sanitize-dump-payload yes")
    }

    /// Starts a Redis Cluster. Each primary has a range `FIRST LAST` of slots, or none.
    pub(crate) fn cluster(slots: [&str; 2]) -> [Redis; 2] {
        let nodes = [0, 1].map(|nth| {
            let node = Redis::start("cluster-enabled yes");
            node.run(&format!("CLUSTER SET-CONFIG-EPOCH {}", nth + 1));
            if !slots[nth].is_empty() {
                node.run(&format!("CLUSTER ADDSLOTSRANGE {}", slots[nth]));
            }
            node
        });
        nodes[0].run(&format!("CLUSTER MEET 127.0.0.1 {} {}", nodes[1].port, nodes[1].bus_port));
        nodes.iter().for_each(|node| node.await_reply("CLUSTER INFO", "cluster_state:ok"));
        nodes
    }

    fn launch(dir: TempDir, settings: &str) -> Redis {
        let [port, bus_port] = free_ports(2)[..] else { unreachable!() };
        let config = format!(
            "port {port}\ncluster-port {bus_port}\nbind 127.0.0.1\nsave \"\"\nlogfile log\n\
             enable-debug-command local\nrepl-diskless-sync-delay 0\n{settings}\n"
        );
        fs::write(dir.path().join("redis.conf"), config).expect("a file");
        // DEBUG RESTART needs the whole path.
        let dirs = env::var_os("PATH").unwrap_or_default();
        let found =
            env::split_paths(&dirs).map(|dir| dir.join("redis-server")).find(|it| it.is_file());
        let mut command = Command::new(found.unwrap_or_else(|| "redis-server".into()));
        command.arg("redis.conf").current_dir(dir.path()).stdin(Stdio::null());
        let process = command.spawn().expect("redis-server 7 or later is installed");
        let redis = Redis { process, dir, port, bus_port };
        poll::until("redis-server answers", Duration::from_secs(30), || {
            let address = (Ipv4Addr::LOCALHOST, port).into();
            match Client::connect(address).and_then(|mut client| client.run("DBSIZE")) {
                Ok(reply) if reply.error_code() != Some("LOADING") => Ok(()),
                other => Err(format!("{other:?}, {:?}", fs::read_to_string(redis.path("log")))),
            }
        });
        redis
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect((Ipv4Addr::LOCALHOST, self.port).into()).expect("a connection")
    }

    /// Runs a command on a new connection. An error reply fails the test.
    pub(crate) fn run(&self, words: &str) -> Value {
        let reply = self.client().run(words).expect("a reply");
        assert_eq!(reply.error_code(), None, "{words}: {reply:?}");
        reply
    }

    /// Waits until the reply to a command contains `text`.
    pub(crate) fn await_reply(&self, words: &str, text: &str) {
        poll::until(text, Duration::from_secs(60), || {
            let reply = self.run(words).text();
            if reply.contains(text) { Ok(()) } else { Err(reply) }
        });
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// A file in its directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
