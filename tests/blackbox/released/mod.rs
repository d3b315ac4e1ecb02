//! Compatibility with released versions: their data can be read, and their interface still exists.
//!
//! `tests/released` has a directory for each released version. It contains data directories that
//! the version wrote, with the replies that it gave (`stores.rs`), and lists of its interface
//! (`interface.rs`):
//!
//! ```text
//! tests/released/VERSION/
//!   alone.txt    one/node-1  killed/node-1       replies, and two nodes that gave them
//!   three.txt    three/node-1 … node-3           the same for a cluster
//!                grown/node-1 … node-4           from 32b84df on: after a node joined
//!                three.backup                    from 5e1c5cde on, where three.txt is for all five
//!   regions.txt  regions/node-1 … node-3         from 5e1c5cde on: one node in each region
//!   flags.txt  commands.txt  config.txt  info.txt  settings.toml
//! ```

mod interface;
mod stores;

use std::path::{Path, PathBuf};

/// Every released version, oldest first.
const RELEASES: [&str; 5] = ["056c764", "32b84df", "7fadfef4", "5e1c5cde", "485c031b"];

/// The fixture directory of version `name`.
fn release(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(name)
}
