//! The directory in which `--follow` keeps what it has received, and how far it has come.
//!
//! ```text
//! state.json           the checkpoint, replaced atomically
//! N.rdb                the snapshot of shard N, until it is loaded
//! N.OFFSET.commands    its replication stream from OFFSET, until that is applied
//! ```
//!
//! Invariant: the cluster has applied everything before the checkpoint, except to the
//! [dirty keys](super::dirty_keys) that it lists. What it has applied beyond that, its
//! [markers](super::progress_marker) say.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use serde_json::{Value, json};

use kvorum_base::limits::SLOTS;

use super::about;
use super::deadline::HeldDeadlines;
use super::dirty_keys::{DatabaseKey, DirtyKeys};
use super::document_write::JsonModule;
use super::replay::StreamPosition;
use super::scope_map::MarkerScope;
use super::source::SlotRanges;

const STATE_FILE: &str = "state.json";
const NEW_STATE_FILE: &str = "state.json.new";
const FORMAT: u64 = 1;
const SEGMENT_SIZE: u64 = 64 << 20;

/// How far a move has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FollowPhase {
    Loading = 0,
    Following = 1,
    /// The source is no longer needed, and clients may be writing to the cluster.
    Finishing = 2,
}

/// The checkpoint of one primary's stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ShardCheckpoint {
    pub(super) slots: SlotRanges,
    /// The id of the stream, once its snapshot is here.
    pub(super) replication_id: Option<String>,
    pub(super) position: StreamPosition,
    pub(super) dirty: DirtyKeys,
}

/// The content of `state.json`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct FollowCheckpoint {
    /// The address of the source.
    pub(super) source: String,
    /// Identifies this move in the cluster.
    pub(super) owner: String,
    /// How many databases carry that mark.
    pub(super) marked_databases: u64,
    /// Counts the full copies.
    pub(super) copy: u64,
    pub(super) phase: FollowPhase,
    pub(super) held: HeldDeadlines,
    /// The digest of the scopes in which this copy has markers.
    pub(super) scopes: Option<u64>,
    /// Whether this copy has left out any of the source's data.
    pub(super) has_gaps: bool,
    /// Whether this copy has rounded a number.
    pub(super) has_rounded: bool,
    pub(super) json_module: JsonModule,
    pub(super) shards: Vec<ShardCheckpoint>,
}

impl FollowCheckpoint {
    fn to_json(&self) -> Value {
        let shards = self.shards.iter().map(|shard| {
            let StreamPosition { offset, database, last_marker } = shard.position;
            let (slots, id) = (&shard.slots.0, &shard.replication_id);
            // Each byte of a name is the character of that number.
            let text = |name: &[u8]| name.iter().copied().map(char::from).collect::<String>();
            let dirty = shard.dirty.keys_to_save().map(|(database, name)| (database, text(name)));
            json!({
                "slots": slots,
                "id": id,
                "offset": offset,
                "db": database,
                "dirty": dirty.collect::<Vec<_>>(),
                "marker": last_marker.map(|(scope, end)| (scope.slot, end, scope.ring)),
            })
        });
        json!({
            "format": FORMAT,
            "source": self.source,
            "owner": self.owner,
            "marked": self.marked_databases,
            "copy": self.copy,
            "phase": self.phase as u8,
            "held": [self.held.has_keys, self.held.has_fields],
            "scopes": self.scopes,
            "gaps": self.has_gaps,
            "rounded": self.has_rounded,
            "valkey_json": self.json_module == JsonModule::ValkeyJson,
            "shards": shards.collect::<Vec<_>>(),
        })
    }

    fn parse(text: &[u8]) -> Option<FollowCheckpoint> {
        let all: Value =
            serde_json::from_slice(text).ok().filter(|it: &Value| it["format"] == FORMAT)?;
        let slot = |slot: &Value| u16::try_from(slot.as_u64()?).ok().filter(|slot| *slot < SLOTS);
        let key = |key: &Value| -> Option<DatabaseKey> {
            let name = key[1].as_str()?.chars().map(|letter| u8::try_from(letter).ok());
            Some((key[0].as_u64()?, name.collect::<Option<_>>()?))
        };
        let shard = |shard: &Value| {
            let ranges = shard["slots"].as_array()?.iter().map(|it| slot(&it[0]).zip(slot(&it[1])));
            let marker = &shard["marker"];
            let ring = marker[2].as_u64().unwrap_or(0).try_into().ok()?;
            let scope = MarkerScope { ring, slot: slot(&marker[0]) };
            let last_marker = marker[1].as_u64().map(|end| (scope, end));
            let (offset, database) =
                (shard["offset"].as_i64()?.try_into().ok()?, shard["db"].as_u64()?);
            Some(ShardCheckpoint {
                slots: SlotRanges(ranges.collect::<Option<_>>()?),
                replication_id: shard["id"].as_str().map(str::to_owned),
                position: StreamPosition { offset, database, last_marker },
                dirty: shard["dirty"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(key)
                    .collect::<Option<_>>()?,
            })
        };
        let phases = [FollowPhase::Loading, FollowPhase::Following, FollowPhase::Finishing];
        let (has_keys, has_fields) = (all["held"][0].as_bool()?, all["held"][1].as_bool()?);
        Some(FollowCheckpoint {
            source: all["source"].as_str()?.to_owned(),
            owner: all["owner"].as_str()?.to_owned(),
            // 0.2.0 marks only database 0.
            marked_databases: all["marked"].as_u64().unwrap_or(1),
            copy: all["copy"].as_u64()?,
            phase: phases.into_iter().find(|phase| all["phase"] == *phase as u8)?,
            held: HeldDeadlines { has_keys, has_fields },
            scopes: all["scopes"].as_u64(),
            has_gaps: all["gaps"] == true,
            has_rounded: all["rounded"] == true,
            json_module: match all["valkey_json"] == true {
                true => JsonModule::ValkeyJson,
                false => JsonModule::RedisJson,
            },
            shards: all["shards"].as_array()?.iter().map(shard).collect::<Option<_>>()?,
        })
    }
}

/// The directory, locked for this process.
pub(super) struct SpoolDir {
    path: PathBuf,
    handle: File,
}

impl SpoolDir {
    pub(super) fn open(path: &Path) -> io::Result<SpoolDir> {
        let open = || {
            // It holds a copy of all data.
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            let handle = File::open(path)?;
            flock(&handle, FlockOperation::NonBlockingLockExclusive)
                .map_err(|_| io::Error::other("another import is using it"))?;
            let spool = SpoolDir { path: path.to_owned(), handle };
            // Files are deleted by the form of their names.
            let is_foreign = |name: &String| name != NEW_STATE_FILE;
            if !path.join(STATE_FILE).exists() && spool.names()?.iter().any(is_foreign) {
                return Err(io::Error::other("it has other files; give an empty one with --spool"));
            }
            Ok(spool)
        };
        open().map_err(|why| about(format_args!("directory {}", path.display()), why))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
        fs::read_dir(&self.path)?.map(|entry| entry.map(name)).collect()
    }

    pub(super) fn read_checkpoint(&self) -> io::Result<Option<FollowCheckpoint>> {
        let path = self.path.join(STATE_FILE);
        let invalid = || io::Error::other(format!("{} is invalid", path.display()));
        match fs::read(&path) {
            Ok(text) => FollowCheckpoint::parse(&text).map(Some).ok_or_else(invalid),
            Err(why) if why.kind() == ErrorKind::NotFound => Ok(None),
            Err(why) => Err(about(path.display(), why)),
        }
    }

    pub(super) fn write_checkpoint(&self, checkpoint: &FollowCheckpoint) -> io::Result<()> {
        let write = || {
            let mut file = File::create(self.path.join(NEW_STATE_FILE))?;
            file.write_all(checkpoint.to_json().to_string().as_bytes())?;
            file.sync_all()?;
            fs::rename(self.path.join(NEW_STATE_FILE), self.path.join(STATE_FILE))?;
            self.handle.sync_all()
        };
        write().map_err(|why| about(self.path.display(), why))
    }

    pub(super) fn snapshot_path(&self, shard: usize) -> PathBuf {
        self.path.join(format!("{shard}.rdb"))
    }

    fn segment_path(&self, shard: usize, start: u64) -> PathBuf {
        self.path.join(format!("{shard}.{start}.commands"))
    }

    /// The offsets at which a shard's segments start, in order.
    fn segments(&self, shard: usize) -> io::Result<Vec<u64>> {
        let prefix = format!("{shard}.");
        let start =
            |name: &String| name.strip_prefix(&prefix)?.strip_suffix(".commands")?.parse().ok();
        let mut starts: Vec<u64> = self.names()?.iter().filter_map(start).collect();
        starts.sort_unstable();
        Ok(starts)
    }

    /// Deletes the segments that end at `offset` or before it, except the last.
    pub(super) fn remove_applied(&self, shard: usize, offset: u64) -> io::Result<()> {
        let starts = self.segments(shard)?;
        let mut applied = starts.windows(2).filter(|pair| pair[1] <= offset);
        applied.try_for_each(|pair| fs::remove_file(self.segment_path(shard, pair[0])))
    }

    /// Deletes all snapshots and segments.
    pub(super) fn remove_data(&self) -> io::Result<()> {
        let is_data = |name: &&String| {
            let stem = name.strip_suffix(".rdb").or(name.strip_suffix(".commands"));
            stem.is_some_and(|stem| stem.split('.').all(|number| number.parse::<u64>().is_ok()))
        };
        self.names()?.iter().filter(is_data).try_for_each(|it| fs::remove_file(self.path.join(it)))
    }

    /// Deletes the directory, unless other files have been put there.
    pub(super) fn remove(self) -> io::Result<()> {
        self.remove_data()?;
        let _ = fs::remove_file(self.path.join(STATE_FILE));
        let _ = fs::remove_dir(&self.path);
        Ok(())
    }

    /// Continues a shard's stream, of which everything before `applied` is no longer needed.
    pub(super) fn append_to(&self, shard: usize, applied: u64) -> io::Result<SegmentWriter<'_>> {
        let starts = self.segments(shard)?;
        if let Some(&start) = starts.last() {
            let file = OpenOptions::new().append(true).open(self.segment_path(shard, start))?;
            let end = start + file.metadata()?.len();
            if (starts[0]..=end).contains(&applied) {
                return Ok(SegmentWriter { spool: self, shard, file, start, end });
            }
        }
        // After a power cut, the segments may end before the checkpoint.
        self.begin_stream(shard, applied)
    }

    /// Replaces a shard's segments by an empty one at `start`.
    pub(super) fn begin_stream(&self, shard: usize, start: u64) -> io::Result<SegmentWriter<'_>> {
        for old in self.segments(shard)? {
            fs::remove_file(self.segment_path(shard, old))?;
        }
        let file = File::create(self.segment_path(shard, start))?;
        Ok(SegmentWriter { spool: self, shard, file, start, end: start })
    }

    /// Reads a shard's stream from `offset`, which a writer has reached.
    pub(super) fn read_from(&self, shard: usize, offset: u64) -> io::Result<SegmentReader<'_>> {
        let start = self.segments(shard)?.into_iter().rfind(|start| *start <= offset);
        let start = start.ok_or_else(|| io::Error::other("a spooled segment is missing"))?;
        let mut file = File::open(self.segment_path(shard, start))?;
        file.seek(SeekFrom::Start(offset - start))?;
        Ok(SegmentReader { spool: self, shard, file, start, offset })
    }
}

/// Appends to a shard's stream.
pub(super) struct SegmentWriter<'s> {
    spool: &'s SpoolDir,
    shard: usize,
    file: File,
    start: u64,
    end: u64,
}

impl SegmentWriter<'_> {
    /// The offset of the next byte.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.end - self.start >= SEGMENT_SIZE {
            // A power cut must not leave a gap before the next segment.
            self.file.sync_all()?;
            self.file = File::create(self.spool.segment_path(self.shard, self.end))?;
            self.start = self.end;
        }
        self.file.write_all(bytes)?;
        self.end += bytes.len() as u64;
        Ok(())
    }
}

/// Reads a shard's stream while it grows. It may have more after it has returned nothing.
pub(super) struct SegmentReader<'s> {
    spool: &'s SpoolDir,
    shard: usize,
    file: File,
    start: u64,
    offset: u64,
}

impl Read for SegmentReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut count = self.file.read(out)?;
        if count == 0 && self.offset - self.start >= SEGMENT_SIZE {
            match File::open(self.spool.segment_path(self.shard, self.offset)) {
                Ok(next) => (self.file, self.start) = (next, self.offset),
                Err(why) if why.kind() == ErrorKind::NotFound => return Ok(0),
                Err(why) => return Err(why),
            }
            count = self.file.read(out)?;
        }
        self.offset += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_without_the_later_fields_is_read() {
        let text = r#"{"copy":2,"format":1,"held":[true,false],"owner":"o","phase":1,"shards":[{"db":3,"id":"i","marker":[null,8],"offset":9,"slots":[[0,16383]]}],"source":"h:1"}"#;
        let checkpoint = FollowCheckpoint::parse(text.as_bytes()).unwrap();
        let position = StreamPosition {
            offset: 9,
            database: 3,
            last_marker: Some((MarkerScope::default(), 8)),
        };
        assert_eq!(checkpoint.shards[0].position, position);
        assert_eq!((checkpoint.scopes, checkpoint.has_gaps), (None, false));
        assert_eq!(checkpoint.marked_databases, 1);
    }

    #[test]
    fn checkpoint_keeps_its_format() {
        let text = r#"{"copy":2,"format":1,"gaps":true,"held":[true,false],"marked":16,"owner":"o","phase":1,"rounded":true,"scopes":7,"shards":[{"db":3,"dirty":[[2,"k\u0000ÿ"]],"id":"i","marker":[5,8,1],"offset":9,"slots":[[0,16383]]}],"source":"h:1","valkey_json":true}"#;
        let checkpoint = FollowCheckpoint::parse(text.as_bytes()).unwrap();
        assert_eq!(checkpoint.to_json().to_string(), text);
    }

    #[test]
    fn stream_is_read_across_segments_and_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let spool = SpoolDir::open(dir.path()).unwrap();
        spool.append_to(0, 5).unwrap().append(b"ab").unwrap();
        // A sparse file stands for a full segment.
        let file = OpenOptions::new().write(true).open(spool.segment_path(0, 5)).unwrap();
        file.set_len(SEGMENT_SIZE).unwrap();
        let (edge, mut text) = (5 + SEGMENT_SIZE, Vec::new());
        let mut reader = spool.read_from(0, edge - 1).unwrap();
        reader.read_to_end(&mut text).unwrap();
        spool.append_to(0, 6).unwrap().append(b"cd").unwrap();
        reader.read_to_end(&mut text).unwrap();
        assert_eq!(text, b"\0cd");
        spool.remove_applied(0, edge).unwrap();
        assert_eq!(spool.segments(0).unwrap(), [edge]);
        assert_eq!(spool.append_to(0, edge + 9).unwrap().end(), edge + 9, "a lost tail");
    }

    #[test]
    fn directory_with_other_files_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("0.rdb"), "a user's").unwrap();
        assert!(SpoolDir::open(dir.path()).is_err());
    }
}
