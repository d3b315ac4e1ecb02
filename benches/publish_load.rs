//! A load generator for publish and subscribe.
//!
//! ```text
//! publish_load --port 7001 --subscribers 100 --publishers 4 --pipeline 1 --messages 20000 --size 64
//!
//!   publishers: | PUBLISH … |  --one write-->  server ──► each subscriber counts the bytes that come
//!               | :100 …    |  <--all replies before the next
//! ```
//!
//! One thread drives all. Prints one line: deliveries per second, each message to each subscriber
//! being one.

use std::error::Error;
use std::rc::Rc;
use std::time::Instant;

use clap::Parser;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{JoinSet, LocalSet};

#[derive(Parser, Clone, Debug)]
struct Options {
    #[arg(long)]
    port: u16,
    #[arg(long, default_value_t = 100)]
    subscribers: usize,
    #[arg(long, default_value_t = 1)]
    publishers: usize,
    #[arg(long, default_value_t = 1)]
    pipeline: usize,
    /// By all publishers together
    #[arg(long, default_value_t = 10_000)]
    messages: usize,
    /// Bytes of a message
    #[arg(long, default_value_t = 64)]
    size: usize,
}

type Failure = Box<dyn Error + Send + Sync>;

fn main() -> Result<(), Failure> {
    let options = Rc::new(Options::parse());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, run(options))
}

async fn run(options: Rc<Options>) -> Result<(), Failure> {
    let each = options.messages / options.publishers / options.pipeline * options.pipeline;
    let messages = each * options.publishers;
    let mut all = JoinSet::new();
    for _ in 0..options.subscribers {
        let mut stream = TcpStream::connect(("127.0.0.1", options.port)).await?;
        stream.write_all(b"SUBSCRIBE news\r\n").await?;
        let mut reply = [0; 64];
        let _ = stream.read(&mut reply).await?;
        let size = push(options.size).len() * messages;
        all.spawn_local(listen(stream, size));
    }
    let start = Instant::now();
    for _ in 0..options.publishers {
        all.spawn_local(speak(options.clone(), each));
    }
    while let Some(done) = all.join_next().await {
        done??;
    }
    let deliveries = messages * options.subscribers;
    println!("{:.0} deliveries/s", deliveries as f64 / start.elapsed().as_secs_f64());
    Ok(())
}

/// What comes of one message of so many bytes.
fn push(size: usize) -> String {
    let text = "x".repeat(size);
    format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n${size}\r\n{text}\r\n")
}

async fn listen(stream: TcpStream, mut left: usize) -> Result<(), Failure> {
    // What is on the stack between two waits is no part of the task.
    while left > 0 {
        stream.readable().await?;
        let mut buffer = [0; 16 << 10];
        match stream.try_read(&mut buffer) {
            Ok(0) => return Err("the server ended a subscriber's connection".into()),
            Ok(count) => left = left.checked_sub(count).ok_or("more came than was sent")?,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

async fn speak(options: Rc<Options>, messages: usize) -> Result<(), Failure> {
    let mut stream = TcpStream::connect(("127.0.0.1", options.port)).await?;
    stream.set_nodelay(true)?;
    let text = "x".repeat(options.size);
    let request = format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n${}\r\n{text}\r\n", options.size);
    let requests = request.repeat(options.pipeline);
    let replies = format!(":{}\r\n", options.subscribers).repeat(options.pipeline);
    let mut heard = vec![0; replies.len()];
    for _ in 0..messages / options.pipeline {
        stream.write_all(requests.as_bytes()).await?;
        stream.read_exact(&mut heard).await?;
        if heard != replies.as_bytes() {
            return Err(String::from_utf8_lossy(&heard).into_owned().into());
        }
    }
    Ok(())
}
