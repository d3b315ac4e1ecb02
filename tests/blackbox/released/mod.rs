//! What a release promises: the data that it wrote is read, and what it offered is there.
//!
//! `tests/released` has a folder for each released version. A store that it wrote lies there with the
//! answers that it gave (`stored.rs`), and lists of what it offered (`offered.rs`):
//!
//! ```text
//! tests/released/VERSION/
//!   alone.txt    one/node-1  killed/node-1       answers, and two nodes that gave them
//!   three.txt    three/node-1 … node-3           the same for a cluster
//!                grown/node-1 … node-4           from 32b84df on: that cluster after a node joined
//!   flags.txt  commands.txt  config.txt  info.txt  settings.toml
//! ```

mod offered;
mod stored;

use std::path::{Path, PathBuf};

/// Every released version, oldest first.
const RELEASES: [&str; 2] = ["056c764", "32b84df"];

/// What is kept of version `name`.
fn release(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(name)
}
