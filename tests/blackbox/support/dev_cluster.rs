//! A cluster of `kvorum dev`. Its nodes stop when their parent is killed.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::client::Client;
use super::hosts::{dev_port, program};

pub(crate) struct DevCluster {
    parent: Child,
    /// The client port of each node.
    pub(crate) ports: Vec<u16>,
}

impl DevCluster {
    /// Starts it in `dir`, with `log` in `KVORUM_LOG`. Also returns the lines up to its welcome.
    pub(crate) fn start(flags: &str, dir: &Path, log: &str) -> (DevCluster, Vec<String>) {
        let mut command = program();
        command.args(["dev", "--port", &dev_port().to_string()]).args(flags.split(' '));
        command.arg("--data-dir").arg(dir).env("KVORUM_LOG", log).stdout(Stdio::piped());
        let parent = command.spawn().expect("the program starts");
        let mut dev = DevCluster { parent, ports: Vec::new() };
        let lines = BufReader::new(dev.parent.stdout.take().expect("it is piped")).lines();
        let mut lines = lines.map(|line| line.expect("UTF-8"));
        let mut before = Vec::new();
        let ready = lines
            .by_ref()
            .inspect(|line| before.push(line.clone()))
            .find(|line| line.contains(" nodes are ready on 127.0.0.1, ports "));
        let ready = ready.expect("the nodes become ready");
        // Keep draining the nodes' log output.
        std::thread::spawn(move || lines.for_each(drop));
        let ports = ready.split("ports ").nth(1).and_then(|rest| rest.split(": ").next());
        dev.ports = ports.expect("ports").split(", ").map(|port| port.parse().unwrap()).collect();
        (dev, before)
    }

    pub(crate) fn client(&self, node: usize) -> Client {
        Client::connect(([127, 0, 0, 1], self.ports[node - 1]).into()).expect("it is ready")
    }

    pub(crate) fn terminate(mut self) {
        kill_process(Pid::from_child(&self.parent), Signal::TERM).expect("it can be signalled");
        assert!(self.parent.wait().expect("a child can be awaited").success());
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // SIGTERM, because only the parent can end a node that is frozen.
        if self.parent.try_wait().is_ok_and(|status| status.is_none()) {
            let _ = kill_process(Pid::from_child(&self.parent), Signal::TERM);
            let _ = self.parent.wait();
        }
    }
}
