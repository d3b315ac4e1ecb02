//! A pub/sub load: many messages go to many subscribers, and each subscriber checks that it
//! receives all of them.
//!
//! All messages have the same length, so that a subscriber can parse them as fast as they arrive.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use super::client::{Client, Value};

/// Timeout for every socket operation.
const TIMEOUT: Duration = Duration::from_secs(60);

const HEAD: &[u8] = b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$12\r\n";

/// Three digits for the publisher, nine for the number of the message, and the line end.
const TEXT_SIZE: usize = 14;

/// Requests per pipeline.
const PIPELINE: usize = 100;

/// Size of the load.
#[derive(Debug)]
pub(crate) struct PublishLoad {
    pub(crate) publishers: usize,
    /// Total over all publishers.
    pub(crate) messages: usize,
}

impl PublishLoad {
    /// Messages per publisher.
    pub(crate) fn per_publisher(&self) -> usize {
        self.messages / self.publishers
    }
}

/// Publishes one publisher's share and passes each message's receiver count to the callback. Stops
/// if the node dies. Returns the number of messages in completed pipelines.
pub(crate) fn publish(
    node: SocketAddr,
    load: &PublishLoad,
    publisher: usize,
    on_reply: impl Fn(i64),
) -> usize {
    let mut client = Client::connect_within(node, TIMEOUT).expect("the node takes connections");
    let all: Vec<usize> = (0..load.per_publisher()).collect();
    for (done, part) in all.chunks(PIPELINE).enumerate() {
        let messages = part.iter().map(|number| {
            vec!["PUBLISH".to_owned(), "news".to_owned(), format!("{publisher:03}{number:09}")]
        });
        let Ok(replies) = client.pipeline(messages) else { return done * PIPELINE };
        for reply in replies {
            let Value::Integer(count) = reply else { panic!("{reply:?}") };
            on_reply(count);
        }
    }
    all.len()
}

/// A subscriber of the load's channel.
#[derive(Debug)]
pub(crate) struct Subscriber {
    stream: TcpStream,
    /// The start of a message that is not whole yet.
    partial: Vec<u8>,
    /// The number of messages from each publisher.
    pub(crate) received: Vec<usize>,
}

impl Subscriber {
    pub(crate) fn connect(node: SocketAddr, load: &PublishLoad) -> Subscriber {
        let mut stream = TcpStream::connect(node).expect("the node takes connections");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.write_all(b"SUBSCRIBE news\r\n").expect("it is sent");
        let expected = b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n";
        let mut reply = [0; 34];
        stream.read_exact(&mut reply[..expected.len()]).expect("an answer");
        assert_eq!(reply[..expected.len()], expected[..]);
        Subscriber { stream, partial: Vec::new(), received: vec![0; load.publishers] }
    }

    /// Receives messages and checks each publisher's order, until it has the `wanted` number from
    /// each, or the node closes the connection.
    pub(crate) fn receive(&mut self, wanted: &[usize]) {
        let size = HEAD.len() + TEXT_SIZE;
        let mut bytes = vec![0; size * 4_096];
        while self.received.iter().zip(wanted).any(|(received, wanted)| received < wanted) {
            match self.stream.read(&mut bytes) {
                Ok(0) => return,
                Ok(count) => self.partial.extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return,
                Err(error) => panic!("{:?} of {wanted:?} were received: {error}", self.received),
            }
            let whole = self.partial.len() / size * size;
            for message in self.partial[..whole].chunks(size) {
                let (head, text) = message.split_at(HEAD.len());
                assert_eq!(head, HEAD);
                let number = |digits: &[u8]| {
                    digits.iter().fold(0, |all, digit| all * 10 + usize::from(digit - b'0'))
                };
                let (publisher, number) = (number(&text[..3]), number(&text[3..12]));
                assert_eq!(number, self.received[publisher], "of publisher {publisher}");
                self.received[publisher] += 1;
            }
            self.partial.drain(..whole);
        }
    }
}
