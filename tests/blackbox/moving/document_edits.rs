//! JSON commands that mean something else at the source than in Kvorum.

use std::fs;

use super::backup::{place, run, single};
use super::fake_source::{FakeSource, encode_lines};
use super::importer::{Importer, TIMEOUT};
use super::{assert_equal, succeed};
use crate::support::client::Value;
use crate::support::cluster::Cluster;
use crate::support::poll;

const DEADLINE: u64 = 4_102_444_800_123;

/// Follows a valkey-json that has the document `a`.
fn follow(cluster: &Cluster) -> (FakeSource, Importer) {
    let source = FakeSource::start("json");
    source.with(|it| it.set_document(0, "a", r#"["x"]"#, None));
    let importer = Importer::start_with(&[&source.url()], cluster);
    (source, importer)
}

#[track_caller]
fn await_reply(cluster: &Cluster, command: &str, text: &str) {
    poll::until(command, TIMEOUT, || match run(&mut cluster.client(1), command) {
        reply if reply == Value::bulk(text) => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
}

#[test]
fn edited_documents_are_copied_whatever_becomes_of_their_keys() {
    let cluster = Cluster::start(2, 1, 1, 1);
    let (source, importer) = follow(&cluster);
    source.with(|it| {
        it.replicate(&format!(
            r#"JSON.SET flushed $ ["x"]
            JSON.CLEAR flushed $.*
            FLUSHALL
            JSON.MSET a $ ["x"] renamed $ ["x"] emptied $ [1] deleted $ [1] retyped $ [1]
            JSON.CLEAR a $.*
            PEXPIREAT a {DEADLINE}
            JSON.CLEAR renamed $.*
            RENAME renamed new
            COPY new copy DB 1
            JSON.SET renamed $ 7
            SELECT 1
            JSON.NUMPOWBY copy $ 2
            MOVE copy 2
            SELECT 0
            JSON.DEL emptied $[0]
            JSON.DEL deleted $[0]
            DEL deleted
            INCR deleted
            JSON.DEL retyped $[0]
            INCR retyped"#
        ));
        it.set_document(0, "a", r#"[""]"#, Some(DEADLINE));
        it.set_document(0, "new", r#"[""]"#, None);
        it.set_document(2, "copy", r#"[""]"#, None);
        it.set_document(0, "renamed", "7", None);
        it.set_document(0, "emptied", "[]", None);
        it.set_string("deleted", "1");
        it.set_string("retyped", "1");
    });
    assert!(importer.cut_over().contains("all writes of the source"));
    assert_equal(&cluster, &source.url());
    assert_eq!(run(&mut cluster.client(1), "PEXPIRETIME a"), Value::Integer(DEADLINE as i64));
}

#[test]
fn hot_document_is_not_copied_for_each_edit() {
    let cluster = single();
    let (source, importer) = follow(&cluster);
    source.with(|it| {
        it.replicate(&"JSON.CLEAR a $.*\n".repeat(2_000));
        it.set_document(0, "a", r#"[""]"#, None);
    });
    await_reply(&cluster, "JSON.GET a", r#"[""]"#);
    assert!(importer.cut_over().contains("copied again after JSON edits"));
    assert!(source.with(|it| it.dumps) < 20);
}

#[test]
fn copy_that_is_ahead_of_the_stream_repeats_no_command_and_does_not_outlive_a_failover() {
    for is_lost in [false, true] {
        let cluster = single();
        let (source, importer) = follow(&cluster);
        source.with(|it| {
            it.replicate("JSON.CLEAR a $.*");
            it.withhold(true);
            it.replicate("RENAME a b\nINCR a");
            it.set_string("a", "1");
        });
        source.await_read();
        source.with(|it| {
            it.set_document(0, if is_lost { "a" } else { "b" }, r#"[""]"#, None);
            if is_lost { it.fail_over() } else { it.withhold(false) }
        });
        importer.cut_over();
        assert_equal(&cluster, &source.url());
    }
}

#[test]
fn refused_copy_fails_the_cut_over_and_is_made_up_for_after_a_restart() {
    for is_granted in [true, false] {
        let cluster = single();
        let (source, mut importer) = follow(&cluster);
        source.with(|it| {
            it.replicate("JSON.CLEAR a $.*\nSET other 1");
            it.set_document(0, "a", r#"[""]"#, None);
            it.set_string("other", "1");
            it.denies_dump = true;
        });
        importer.await_output("user needs ~* +dump");
        await_reply(&cluster, "GET other", "1");
        importer.request_cut_over();
        importer.await_failure("\n  key \"a\"");
        source.with(|it| it.denies_dump = !is_granted);
        importer.args.push("--allow-stale".into());
        importer.resume();
        importer.await_output(if is_granted { "in sync" } else { "user needs" });
        importer.request_cut_over();
        let output = importer.await_success();
        assert_eq!(output.contains("all writes of the source"), is_granted, "{output}");
        assert_eq!(output.contains("\n  key \"a\""), !is_granted, "{output}");
        await_reply(&cluster, "JSON.GET a", if is_granted { r#"[""]"# } else { r#"["x"]"# });
    }
}

#[test]
fn write_of_a_root_needs_no_copy_and_treats_the_deadline_as_the_source_does() {
    for (module, deadline) in [("json", -1), ("ReJSON", DEADLINE as i64)] {
        let (source, cluster) = (FakeSource::start(module), single());
        source.with(|it| it.set_document(0, "a", "1", Some(DEADLINE)));
        let importer = Importer::start_with(&[&source.url()], &cluster);
        source.with(|it| it.replicate("JSON.SET a . 2 XX\nJSON.MSET b $ 3\nJSON.DEL b $"));
        importer.cut_over();
        await_reply(&cluster, "JSON.GET a", "2");
        assert_eq!(run(&mut cluster.client(1), "PEXPIRETIME a"), Value::Integer(deadline));
        assert_eq!(source.with(|it| it.dumps), 0);
    }
}

#[test]
fn append_only_file_names_the_keys_that_depend_on_edits() {
    let commands = format!(
        "JSON.MSET a $ [1] gone $ [1] whole $ 1\nJSON.ARRAPPEND a $ 2\nRENAME a b
        JSON.ARRAPPEND gone $ 2\nDEL gone\nPEXPIREAT whole {DEADLINE}\nJSON.SET whole $ 2"
    );
    for (server, deadline, remark) in [
        (&b"\x09redis-ver"[..], DEADLINE as i64, None),
        (b"\x0avalkey-ver", -1, Some("removes the key's deadline")),
        (b"\x05other", DEADLINE as i64, Some("does not name its server")),
    ] {
        let (cluster, (_dir, path)) = (single(), place());
        let base = [b"REDIS0009\xfa", server, b"\x018\xfa\x08aof-base\xc0\x01\xff", &[0; 8]];
        let mut file = base.concat();
        encode_lines(&commands, &mut file);
        fs::write(&path, file).unwrap();
        let output = succeed(&cluster, &["import", &path]);
        assert!(
            output.contains("depend on JSON edits") && output.contains("key \"b\""),
            "{output}"
        );
        assert!(!output.contains("\"gone\"") && !output.contains("\"whole\""), "{output}");
        assert!(remark.map_or(!output.contains("deadline"), |it| output.contains(it)), "{output}");
        await_reply(&cluster, "JSON.GET b", "[1,2]");
        assert_eq!(run(&mut cluster.client(1), "PEXPIRETIME whole"), Value::Integer(deadline));
    }
}
