//! Imports files: an RDB file or an append-only file, plain or gzipped, or a directory of
//! append-only files with their manifest. The content tells which it is, not the name.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::path::{Path, PathBuf};

use flate2::read::MultiGzDecoder;

use kvorum_base::shared_sort::SharedSort;
use kvorum_rdb::file::{has_compression_envelope, has_header};
use kvorum_resp::inline::{self, ArgRanges};

use super::about;
use super::backup::blocks::MAGIC as BACKUP_MAGIC;
use super::command_stream::CommandReader;
use super::deadline::HeldDeadlines;
use super::dirty_keys::DirtyKeys;
use super::document_write::JsonModule;
use super::loader::KeyLoader;
use super::progress_marker::remove_markers;
use super::replay::{Replayer, StreamPosition, is_barrier};
use super::report::TransferReport;
use super::scope_map::ScopeMap;
use super::source::SlotRanges;
use super::target::TargetCluster;

const BUFFER_SIZE: usize = 256 << 10;
const MANIFEST_SIZE_MAX: u64 = 1 << 20;

/// The size of an RDB header, which is enough to recognize every format.
const PREFIX_SIZE: u64 = 9;

/// How an RDB file that is the start of an append-only file says so, within its first bytes.
const AOF_MARKS: [&[u8]; 2] = [b"\x08aof-base\xc0\x01", b"\x0caof-preamble\xc0\x01"];
const AOF_MARK_WITHIN: u64 = 512;

const COMPRESSED_FILE: &str = "Valkey has compressed this file as a whole, which Kvorum cannot read; \
    run CONFIG SET rdbcompression yes there and have it write the file again";

/// Where an import writes.
#[derive(Clone, Copy)]
pub enum Destination<'t> {
    Cluster(&'t TargetCluster),
    /// Nowhere. The limits are those of the cluster, if there is one.
    DryRun(Option<&'t TargetCluster>),
}

impl<'t> Destination<'t> {
    pub(super) fn loader<'a>(self, report: &'a mut TransferReport) -> KeyLoader<'a>
    where
        't: 'a,
    {
        match self {
            Destination::Cluster(target) => KeyLoader::new(target, report),
            Destination::DryRun(target) => KeyLoader::dry(target, report),
        }
    }

    fn cluster(self) -> Option<&'t TargetCluster> {
        match self {
            Destination::Cluster(target) => Some(target),
            Destination::DryRun(_) => None,
        }
    }
}

/// Imports a file, a manifest, or a directory with a manifest. `-` is standard input.
pub fn import_path(
    path: &Path,
    destination: Destination<'_>,
    report: &mut TransferReport,
) -> io::Result<()> {
    let (replay, dirty, json_module) = Default::default();
    let mut import = FileImport { destination, report, replay, dirty, json_module, offset: 0 };
    if path == Path::new("-") {
        import.report.begin_step(None);
        import.read(io::stdin().lock(), true).map_err(|why| about("standard input", why))?;
        return import.finish();
    }
    let listed = listed_files(path).map_err(|why| about(path.display(), why))?;
    if listed.is_some() {
        import.begin_replay()?;
    }
    let (mut files, mut total) = (Vec::new(), 0);
    for path in listed.unwrap_or_else(|| vec![path.to_owned()]) {
        let file = File::open(&path).map_err(|why| about(path.display(), why))?;
        total += file.metadata()?.len();
        files.push((path, file));
    }
    import.report.begin_step(Some(total));
    let count = files.len();
    for (nth, (path, file)) in files.into_iter().enumerate() {
        import.read(file, nth + 1 == count).map_err(|why| about(path.display(), why))?;
    }
    import.finish()
}

struct FileImport<'a> {
    destination: Destination<'a>,
    report: &'a mut TransferReport,
    /// Set once the input is known to have commands.
    replay: Option<(Replayer<'a>, HeldDeadlines)>,
    /// The keys that depend on JSON edits. No source can be asked, so those are replayed.
    dirty: DirtyKeys,
    json_module: Option<JsonModule>,
    /// The bytes in the earlier files, so that offsets keep rising.
    offset: u64,
}

/// The first `size` bytes of `reader`, and a reader of all its bytes.
fn peek<'r>(mut reader: impl Read + 'r, size: u64) -> io::Result<(Vec<u8>, Box<dyn Read + 'r>)> {
    let mut prefix = Vec::new();
    reader.by_ref().take(size).read_to_end(&mut prefix)?;
    Ok((prefix.clone(), Box::new(Cursor::new(prefix).chain(reader))))
}

impl FileImport<'_> {
    fn begin_replay(&mut self) -> io::Result<()> {
        let target = self.destination.cluster();
        if self.replay.is_some() {
            return Ok(());
        }
        if !target.map_or(Ok(true), TargetCluster::is_empty)? {
            return Err(io::Error::other(
                "an append-only file can only be replayed into an empty cluster; run FLUSHALL \
                 first, or import an RDB file",
            ));
        }
        let (stream, start) = (format!("{:016x}", fastrand::u64(..)), StreamPosition::default());
        let scopes = ScopeMap::discover(target)?.into();
        let replayer = Replayer::new(target, scopes, stream, SlotRanges::all(), start);
        self.replay = Some((replayer, HeldDeadlines::default()));
        Ok(())
    }

    fn read(&mut self, file: impl Read, is_last: bool) -> io::Result<()> {
        let (prefix, mut reader) = peek(self.report.counting(file), PREFIX_SIZE)?;
        if prefix.starts_with(b"\x1f\x8b") {
            reader = Box::new(MultiGzDecoder::new(reader));
        }
        let (prefix, reader) = peek(reader, AOF_MARK_WITHIN)?;
        let mut reader = BufReader::with_capacity(BUFFER_SIZE, reader);
        let is_rdb = has_header(&prefix);
        let is_aof = match prefix.first() {
            Some(b'*' | b'#') => true,
            _ if is_rdb => AOF_MARKS.iter().any(|it| memchr::memmem::find(&prefix, it).is_some()),
            _ if has_compression_envelope(&prefix) => {
                return Err(io::Error::other(COMPRESSED_FILE));
            }
            _ if prefix.starts_with(BACKUP_MAGIC) => {
                return Err(io::Error::other("this is a backup of Kvorum: use `kvorum restore`"));
            }
            None if self.replay.is_some() => true,
            _ => return Err(io::Error::other("this is neither an RDB nor an append-only file")),
        };
        if is_aof {
            self.begin_replay()?;
        }
        let mut start = 0;
        if is_rdb {
            let mut loader = self.destination.loader(self.report);
            if let Some((_, held)) = &mut self.replay {
                loader = loader.holding(held);
            }
            let info = loader.load_rdb(&mut reader)?;
            (start, self.json_module) = (info.size, info.json_module);
            if info.may_have_indexes {
                loader.report.remark("warning: a file's search indexes are left out; run FT.CREATE for any that it has");
            }
            if self.destination.cluster().is_some() {
                loader.finish()?;
            }
        }
        if self.replay.is_some() {
            return self.replay_commands(reader, start, is_last);
        }
        // Reading on also makes gzip verify its checksum.
        if !reader.fill_buf()?.is_empty() {
            self.report.remark(format!("what follows the end at offset {start} was ignored"));
        }
        Ok(())
    }

    /// Replays the rest of a file, from the offset `start`.
    fn replay_commands(&mut self, reader: impl Read, start: u64, is_last: bool) -> io::Result<()> {
        let Some((replayer, held)) = &mut self.replay else { return Ok(()) };
        let (mut commands, base) = (CommandReader::new(reader, start), self.offset);
        replayer.reset_database();
        replayer.json_module = self.json_module.unwrap_or_default();
        while let Some(mut command) = commands.next_command()? {
            command.offsets = base + command.offsets.start..base + command.offsets.end;
            self.offset = command.offsets.end;
            if is_barrier(&command) || replayer.is_full() {
                replayer.flush(self.report)?;
                self.dirty.on_applied();
                self.report.show_progress();
            }
            self.dirty.track(replayer.position().database, &command);
            match is_barrier(&command) {
                true => _ = replayer.run_barrier(command, self.report)?,
                false => replayer.push(command, held, self.report)?,
            }
        }
        replayer.flush(self.report)?;
        match commands.incomplete_from() {
            // A crash leaves this, and Redis drops it too.
            Some(offset) if is_last => self.report.remark(format!(
                "the last command or transaction, at offset {offset}, is incomplete and was dropped"
            )),
            Some(offset) => {
                let text = format!("the data is truncated at offset {offset}");
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }
            None => {}
        }
        Ok(())
    }

    /// Warns of the JSON commands that may have meant something else to the server.
    fn warn_of_documents(&mut self) {
        if !self.dirty.is_empty() {
            self.report.remark(format!(
                "warning: these keys depend on JSON edits, which Kvorum runs as Redis 8.8 does; \
                 valkey-json and older releases may have made other documents. Compare with \
                 --verify, or import an RDB file instead:{}",
                self.dirty.to_list()
            ));
        }
        if self.replay.as_ref().is_some_and(|(replayer, _)| replayer.has_assumed_module) {
            self.report.remark(match self.json_module {
                Some(JsonModule::RedisJson) => return,
                Some(JsonModule::ValkeyJson) => {
                    "the file is Valkey's, so a write of a JSON root removes the key's deadline, \
                     as in valkey-json"
                }
                None => {
                    "warning: the file does not name its server, so a write of a JSON root keeps \
                     the key's deadline, as in Redis; valkey-json removes it"
                }
            });
        }
    }

    fn finish(mut self) -> io::Result<()> {
        self.report.check_supported()?;
        self.warn_of_documents();
        let (Some((mut replayer, held)), Some(target)) = (self.replay, self.destination.cluster())
        else {
            return Ok(());
        };
        replayer.check_complete()?;
        // Nothing tells whether an earlier run has failed, and was flushed.
        super::follow::warn_of_failed_member(target, true, self.report)?;
        remove_markers(target)?;
        held.release_all(target, self.report)
    }
}

/// The files to load, if `path` is a manifest or a directory.
fn listed_files(path: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    let is_manifest = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".manifest") && !name.starts_with("temp-")
    };
    let manifest = if fs::metadata(path)?.is_dir() {
        let paths = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
        paths.retain(|path| is_manifest(path));
        let [manifest] = <[PathBuf; 1]>::try_from(paths).map_err(|_| {
            io::Error::other("the directory does not have exactly one .manifest file; name a file")
        })?;
        manifest
    } else if is_manifest(path) {
        path.to_owned()
    } else {
        return Ok(None);
    };
    let mut text = Vec::new();
    File::open(&manifest)?.take(MANIFEST_SIZE_MAX + 1).read_to_end(&mut text)?;
    if text.len() as u64 > MANIFEST_SIZE_MAX {
        return Err(io::Error::other("the manifest is too long"));
    }
    Ok(Some(parse_manifest(&text)?.iter().map(|name| manifest.with_file_name(name)).collect()))
}

/// The names of the base file and of the increments, from lines such as
/// `file appendonly.aof.1.base.rdb seq 1 type b`. Files of the type `h` are history.
fn parse_manifest(text: &[u8]) -> io::Result<Vec<String>> {
    let mut files = Vec::new();
    for (nth, line) in text.split(|&byte| byte == b'\n').enumerate() {
        if line.trim_ascii().is_empty() || line.starts_with(b"#") {
            continue;
        }
        let parse = || {
            let (mut text, mut ranges) = (Vec::new(), ArgRanges::new());
            inline::split(line, &mut text, &mut ranges).ok()?;
            let words: Vec<&[u8]> =
                ranges.iter().map(|&(start, end)| &text[start as usize..end as usize]).collect();
            let value =
                |key: &[u8]| Some(words.as_chunks::<2>().0.iter().find(|pair| pair[0] == key)?[1]);
            let name = String::from_utf8(value(b"file")?.to_vec()).ok();
            let name =
                name.filter(|name| !name.contains('/') && !matches!(&**name, "" | "." | ".."))?;
            let sequence: u64 = super::parse_number(value(b"seq")?)?;
            let &[kind @ (b'b' | b'h' | b'i')] = value(b"type")? else { return None };
            Some((kind, sequence, name))
        };
        let invalid = || io::Error::other(format!("line {} of the manifest is invalid", nth + 1));
        files.push(parse().ok_or_else(invalid)?);
    }
    files.retain(|(kind, ..)| *kind != b'h');
    files.shared_sort();
    if files.is_empty() || files.get(1).is_some_and(|(kind, ..)| *kind == b'b') {
        return Err(io::Error::other("the manifest lists no file, or several base files"));
    }
    Ok(files.into_iter().map(|(.., name)| name).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_gives_the_base_and_then_the_increments() {
        let text = b"# note\nfile c seq 10 type i startoffset 5\r\nfile old seq 1 type h\n\
            file \"a b\" seq 2 type b\nfile b seq 9 type i\n";
        assert_eq!(parse_manifest(text).unwrap(), ["a b", "b", "c"]);
    }

    #[test]
    fn manifest_cannot_name_a_file_elsewhere() {
        for text in ["file ../x seq 1 type b", "file .. seq 1 type i", "file x seq 1", ""] {
            assert!(parse_manifest(text.as_bytes()).is_err(), "{text}");
        }
    }
}
