//! What fjall's own threads do, and fail to do, behind the engine's back.

use fjall::AbstractTree as Tree;
use tokio::runtime::{Builder, Runtime};

use super::*;

/// How long anything may take before a test gives up on it.
const PATIENCE: Duration = Duration::from_secs(60);

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// The rows as fjall has them.
fn fjalls(engine: &Engine) -> fjall::Keyspace {
    let data = lsm::fjalls(&engine.0.shared.data);
    data.expect("a real disk").clone()
}

/// How many merges have found no room.
fn put_off(engine: &Engine) -> usize {
    let database = lsm::fjalls_database(&engine.0.shared.db);
    database.expect("a real disk").compactions_put_off()
}

/// Commits a row, and puts a new memtable in place of the one that has it.
fn seal(runtime: &Runtime, engine: &Engine, key: &str, value: &str) {
    engine.write(batch(&[(key, Some(value))]));
    drop(runtime.block_on(engine.view()).unwrap());
    assert!(fjalls(engine).rotate_memtable().unwrap());
}

fn until(runtime: &Runtime, what: &str, is_so: impl Fn() -> bool) {
    let polls = async {
        while !is_so() {
            clock::sleep(Duration::from_millis(1)).await;
        }
    };
    let ended = runtime.block_on(async { clock::timeout(PATIENCE, polls).await });
    assert!(ended.is_ok(), "in vain: {what}");
}

#[test]
fn a_commit_that_waits_for_fjalls_worker_fails_with_it() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let data = fjalls(&engine);
    // The worker waits for it with the first memtable, and with four of them commits wait for the worker.
    let writing_out = Tree::get_flush_lock(&data.tree);
    for key in ["a", "b", "c", "d"] {
        seal(&runtime, &engine, key, "1");
    }
    engine.write(batch(&[("e", Some("1"))]));
    until(&runtime, "the commit that waits", || {
        data.get("e").unwrap().is_some()
    });
    std::fs::remove_dir_all(data.path().join("tables")).unwrap();
    drop(writing_out);

    let failure = engine.failure();
    until(&runtime, "its end", || {
        matches!(&*failure.borrow(), Some(Error::Database(_)))
    });
}

#[test]
fn a_view_keeps_the_memtables_of_its_moment_and_not_all_that_come_after() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let data = fjalls(&engine);
    engine.write(batch(&[("a", Some("before"))]));
    let view = runtime.block_on(engine.view()).unwrap();
    let value = "v".repeat(1 << 20);
    for _ in 0..16 {
        seal(&runtime, &engine, "a", &value);
        until(&runtime, "a table", || data.sealed_memtable_count() == 0);
    }
    let kept = Tree::version_memtable_size_sum(&data.tree);
    assert!(kept < 8 << 20, "{kept} bytes of memtables are in memory");
    assert_eq!(view.get(b"a").unwrap(), Some(bytes("before")));
    assert_eq!(texts(view.range(b"\x01", b"z")), [("a".into(), "before".into())]);
}

/// Bytes of the files that tables lie in.
fn table_bytes(data: &fjall::Keyspace) -> u64 {
    let files = std::fs::read_dir(data.path().join("tables")).unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

#[test]
fn a_table_gives_the_room_of_removed_rows_back_once_nobody_reads_them() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let data = fjalls(&engine);
    let write_out = |rows: &[(&str, Option<&str>)]| {
        engine.write(batch(rows));
        runtime.block_on(engine.write_out()).unwrap();
        until(&runtime, "a table", || data.sealed_memtable_count() == 0);
    };
    let value = "v".repeat(1 << 20);
    write_out(&[("a", Some(value.as_str())), ("b", Some(value.as_str()))]);
    let view = runtime.block_on(engine.view()).unwrap();
    write_out(&[("a", None)]);

    let tables = engine.tables();
    let renewed = tables.iter().map(|table| {
        let renewed = engine.renew(*table, |dead, _| dead > 1 << 20);
        runtime.block_on(renewed).unwrap()
    });
    assert_eq!(renewed.collect::<Vec<_>>(), [true, false]);
    assert_eq!(view.get(b"a").unwrap(), Some(bytes(&value)));
    assert!(table_bytes(&data) > 3 << 20);
    let is_kept = || runtime.block_on(engine.is_kept(tables[0])).unwrap();
    assert!(is_kept());

    drop(view);
    assert!(!is_kept());
    assert!(table_bytes(&data) < 3 << 19);
    let view = runtime.block_on(engine.view()).unwrap();
    assert_eq!(view.get(b"a").unwrap(), None);
    assert_eq!(view.get(b"b").unwrap(), Some(bytes(&value)));
}

#[test]
fn a_merge_without_room_is_put_off_and_all_else_goes_on() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let data = fjalls(&engine);
    let left_free = &Tree::tree_config(&data.tree).left_free;
    left_free.store(u64::MAX, Ordering::Relaxed);
    // Four are merged.
    for value in ["1", "2", "3", "4", "5", "6"] {
        seal(&runtime, &engine, "a", value);
        until(&runtime, "a table", || data.sealed_memtable_count() == 0);
    }
    until(&runtime, "a merge that is put off", || put_off(&engine) > 0);
    assert!(engine.pressure().l0_runs >= 4);
    engine.write(batch(&[("b", Some("1"))]));
    let view = runtime.block_on(engine.view()).unwrap();
    let expected: [(String, String); 2] = [("a".into(), "6".into()), ("b".into(), "1".into())];
    assert_eq!(texts(view.range(b"\x01", b"z")), expected);

    left_free.store(0, Ordering::Relaxed);
    until(&runtime, "the merge", || engine.pressure().l0_runs < 4);
    assert_eq!(texts(view.range(b"\x01", b"z")), expected);
}

#[test]
fn a_merge_that_was_begun_without_room_leaves_some_to_others() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let data = fjalls(&engine);
    let left_free = &Tree::tree_config(&data.tree).left_free;
    left_free.store(u64::MAX, Ordering::Relaxed);
    let value = "v".repeat(1 << 20);
    let write_out = || {
        seal(&runtime, &engine, "a", &value);
        until(&runtime, "a table", || data.sealed_memtable_count() == 0);
    };
    // With twelve runs it is begun all the same. One that is under way by now may have seen fewer.
    (0..14).for_each(|_| write_out());
    let before = put_off(&engine);
    (0..2).for_each(|_| write_out());
    until(&runtime, "a merge that is given up", || {
        put_off(&engine) >= before + 2
    });
    let runs = engine.pressure().l0_runs;
    assert!(runs >= 12, "{runs} runs are left");
    assert_eq!(data.get("a").unwrap().as_deref(), Some(value.as_bytes()));
}

#[test]
fn a_merge_keeps_no_old_rows_for_a_view_that_has_its_own_tables() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let data = fjalls(&engine);
    engine.write(batch(&[("a", Some("before"))]));
    let view = runtime.block_on(engine.view()).unwrap();
    for value in ["1", "2", "3", "4", "5", "6"] {
        seal(&runtime, &engine, "a", value);
        until(&runtime, "a table", || data.sealed_memtable_count() == 0);
    }
    until(&runtime, "a merge", || engine.pressure().l0_runs < 4);
    // Each of the six had two, the seal among them.
    assert!(engine.rows() < 8, "{} rows", engine.rows());
    assert_eq!(view.get(b"a").unwrap(), Some(bytes("before")));
    assert_eq!(texts(view.range(b"\x01", b"z")), [("a".into(), "before".into())]);
    assert_eq!(data.get("a").unwrap().as_deref(), Some(&b"6"[..]));
}

#[test]
fn nothing_is_left_of_tables_that_were_not_finished() {
    let (dir, runtime) = (TempDir::new().unwrap(), runtime());
    let engine = open(&dir);
    let broken = std::iter::once(Err(Damage::new("test", "on purpose").into()));
    let replacement = Replacement {
        intervals: vec![interval("a", "z")],
        rows: Box::new(rows(&[("a", "1")]).chain(broken)),
    };
    assert!(runtime.block_on(engine.replace(replacement)).is_err());
    let tables = fjalls(&engine).path().join("tables");
    assert_eq!(std::fs::read_dir(tables).unwrap().count(), 0);
}
