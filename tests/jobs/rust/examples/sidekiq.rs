//! rusty-sidekiq, which shares its queues with Ruby's Sidekiq: 20 jobs in two queues, some
//! scheduled for later, and one that fails and is queued for a retry.

use std::collections::BTreeMap;
use std::env;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bb8::Pool;
use sidekiq::{Processor, RedisConnectionManager, RedisPool, Result, Worker};

const JOBS: u32 = 20;

/// How often each job was started.
type Begun = Arc<Mutex<BTreeMap<u32, u32>>>;

#[derive(Clone)]
struct Note(Begun);

#[async_trait]
impl Worker<u32> for Note {
    async fn perform(&self, number: u32) -> Result<()> {
        let mut begun = self.0.lock().expect("the lock is not poisoned");
        let times = begun.entry(number).or_default();
        *times += 1;
        match (number, *times) {
            (3, 1) => Err(sidekiq::Error::Message("first time".to_owned())),
            _ => Ok(()),
        }
    }
}

async fn connect(port: &str) -> Result<RedisPool> {
    let manager = RedisConnectionManager::new(format!("redis://127.0.0.1:{port}/"))?;
    Ok(Pool::builder().build(manager).await?)
}

#[tokio::main]
async fn main() -> Result<()> {
    let port = env::args().nth(1).expect("a port");
    let other = env::var("JOB_OTHER_PORT").unwrap_or_else(|_| port.clone());
    let begun = Begun::default();

    let mut worker = Processor::new(connect(&other).await?, vec!["mail".into(), "default".into()]);
    worker.register(Note(begun.clone()));
    tokio::spawn(worker.run());

    let redis = connect(&port).await?;
    for number in 0..JOBS {
        let job = Note::opts().queue(if number % 2 == 0 { "mail" } else { "default" });
        match number % 5 {
            4 => job.perform_in(&redis, Duration::from_secs(1), number).await?,
            _ => job.perform_async(&redis, number).await?,
        }
    }

    // Retried jobs wait at least fifteen seconds, as in Ruby, so the failing one starts only once.
    let end = Instant::now() + Duration::from_secs(20);
    let count = || begun.lock().expect("the lock is not poisoned").len();
    while count() < JOBS as usize && Instant::now() < end {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let begun = begun.lock().expect("the lock is not poisoned");
    let wanted: BTreeMap<u32, u32> = (0..JOBS).map(|number| (number, 1)).collect();
    if *begun != wanted {
        println!("begun: {begun:?} instead of each once");
        std::process::exit(1);
    }
    Ok(())
}
