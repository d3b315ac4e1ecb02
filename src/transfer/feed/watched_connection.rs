//! A connection to a node that may be silent for long, unless the other members miss it too.

use std::io::{self, ErrorKind};
use std::time::Duration;

use kvorum_net::blocking::Timeout;
use kvorum_net::resp_connection::RespConnection;
use kvorum_resp::value::RespValue;
use kvorum_runtime::time::Instant;

use crate::connection::{Credentials, Requester, SILENCE_MAX, ServerAddress, open_connection};
use crate::source::cluster_nodes;

/// After each such silence, the other members are asked.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct WatchedConnection {
    pub(crate) connection: RespConnection,
    /// The id and address of each member, its own node first.
    pub(crate) members: Vec<(String, ServerAddress)>,
    pub(crate) credentials: Credentials,
}

impl WatchedConnection {
    /// Whether the first other member that answers has declared the node failed.
    fn is_failed(&self) -> bool {
        let Some(((id, _), others)) = self.members.split_first() else { return false };
        let nodes = others.iter().find_map(|(_, address)| {
            let mut other = open_connection(address, &self.credentials, PROBE_INTERVAL).ok()?;
            cluster_nodes(&mut other, address).ok()
        });
        nodes.into_iter().flatten().any(|node| node.id == *id && node.is_failed)
    }
}

impl Requester for WatchedConnection {
    fn send(&mut self, args: &[&[u8]]) {
        self.connection.send(args);
    }

    fn flush_requests(&mut self) -> io::Result<()> {
        self.connection.stream().timeout = Timeout::Each(SILENCE_MAX);
        self.connection.flush()
    }

    fn receive(&mut self) -> io::Result<RespValue> {
        self.flush_requests()?;
        self.connection.stream().timeout = Timeout::Each(PROBE_INTERVAL);
        let began = Instant::now();
        loop {
            match self.connection.receive() {
                Err(why) if why.kind() == ErrorKind::TimedOut => {
                    if began.elapsed() >= SILENCE_MAX || self.is_failed() {
                        return Err(io::Error::new(why.kind(), "it does not answer"));
                    }
                }
                reply => return reply,
            }
        }
    }
}
