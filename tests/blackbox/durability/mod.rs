//! Durability: acknowledged writes survive crashes, a full disk, data larger than memory, and
//! corruption.
//!
//! | module | subject |
//! |---|---|
//! | `single_node` | clean and unclean shutdown, snapshots, two processes on one directory |
//! | `kills` | repeated `kill -9` under load (hundreds of times in `scripts/soak.sh`) |
//! | `disk_errors` | a full disk, a read-only directory |
//! | `cold_data` | ten times more data than memory |
//! | `corruption` | flipped bits in segment files |
//! | `torn_tail` | a power cut during a command that changes two keys |

mod cold_data;
mod corruption;
mod damaged_pages;
mod disk_errors;
mod documents;
mod kills;
mod single_node;
mod torn_tail;
