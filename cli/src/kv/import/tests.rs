//! Tests of the parsers, and of whole imports against a mock router.

use std::collections::{HashMap, HashSet};
use std::io::{Cursor, Write};
use std::sync::{Arc, Barrier, Mutex};

use axum::Json;
use axum::http::StatusCode;
use clap::Parser;
use flate2::Compression;
use flate2::read::GzEncoder;
use serde_json::{Value, json};

use super::writer::{MAX_TTL_SECONDS, batch_length, seconds_left};
use super::*;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    args: ImportArgs,
}

fn args(line: &str) -> ImportArgs {
    let line = format!("import {line}");
    Command::try_parse_from(line.split_whitespace())
        .unwrap()
        .args
}

/// Returns each row as `POSITION: KEY=VALUE`.
fn parse(flags: &str, text: impl AsRef<[u8]>) -> CliResult<Vec<String>> {
    let source = Cursor::new(text.as_ref().to_vec());
    let mut rows = Vec::new();
    let parser = args(&format!("- {flags}")).parse;
    parser.read(source, b"", &mut |position, row| {
        let (key, value) = (String::from_utf8(row.key)?, String::from_utf8(row.value)?);
        rows.push(format!("{position}: {key}={value}"));
        Ok(())
    })?;
    Ok(rows)
}

#[test]
fn tables_are_parsed_with_headers_and_quoting() {
    let text = "\u{feff}id,b,a\r\n\r\n007,\"x,\"\"y\"\"\r\nz\",\r\n8,ü,\"q\"";
    assert_eq!(
        parse("--key-field id", text).unwrap(),
        [
            r#"line 3: 007={"id":"007","b":"x,\"y\"\r\nz","a":""}"#,
            r#"line 5: 8={"id":"8","b":"ü","a":"q"}"#,
        ]
    );
    for (flags, text, row) in [
        ("", "value,key\n1,a\n\n", "line 2: a=1"),
        ("", "key,value\ra,1\r", "line 1, record 2: a=1"),
        ("", "\u{feff}a\t1\r\n", "line 1: a=1"),
        ("--delimiter ;", "key;value\na;1,5", "line 2: a=1,5"),
        (
            "--value-field v",
            "key\tv\tw\na\t\"c:\\x\"\t",
            "line 2: a=c:\\x",
        ),
        (
            "--value-field v --no-quoting",
            "key\tv\na\t\"x",
            "line 2: a=\"x",
        ),
        (
            "--no-header --key-field 2 --value-field 1",
            "1,a",
            "line 1: a=1",
        ),
    ] {
        assert_eq!(parse(flags, text).unwrap(), [row]);
    }
    assert!(parse("", "key,value").unwrap().is_empty());
}

#[test]
fn json_records_keep_their_numbers_and_field_order() {
    let text =
        "\n[\n  {\n    \"z\": 1.10,\n    \"id\": 18446744073709551617\n  },{\"id\":\"]\"}]\n";
    assert_eq!(
        parse("--key-field id", text).unwrap(),
        [
            r#"line 3: 18446744073709551617={"z": 1.10,"id": 18446744073709551617}"#,
            r#"line 6: ]={"id":"]"}"#,
        ]
    );
    let text = "{\"a\":{\"b\":1},\"v\":\"\\u00fc\"}\n \n{\"a.b\":\"x\",\"v\":[null]}";
    let rows = parse("--key-field a.b --value-field v", text).unwrap();
    assert_eq!(rows, ["line 1: 1=ü", "line 3: x=[null]"]);
    assert!(parse("", "[ ]").unwrap().is_empty());
}

#[test]
fn errors_name_the_line() {
    let long_key = format!("id\n{}", "k".repeat(4_097));
    let cases: [(&[u8], &str); 14] = [
        (b"", "line 1: the file is incomplete"),
        (b"a,b\n1,2", r#"line 1: no field "id" among ["a", "b"]"#),
        (b"id,a,a", "line 1: the header has several"),
        (b"id,a\r\n1,2\r\n3\r\n", "line 3: the record has 1 columns"),
        (b"id,a\n1,\"2\n3,4\n", "line 2: a quoted field has no"),
        (b"id,a\n,2", "line 2: the key is empty"),
        (b"id,a\n1,\xfc", "line 2: column \"a\" is not valid"),
        (long_key.as_bytes(), "line 2: the key has 4097 bytes"),
        (b"\xff\xfei\0d\0", "the file is encoded in UTF-16"),
        (b"{\"id\":1}\n{\"id\":null}", "line 2: the key field"),
        (b"{\"id\":1}\n{\"id\":", "line 2: invalid JSON"),
        (b"[{\"id\":1},{}]", "line 1, record 2: no field"),
        (b"[\n1]", "line 2: the array element is not"),
        (b"[]\n[]", "line 2: unexpected text"),
    ];
    for (text, expected) in cases {
        let error = parse("--key-field id", text).unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
        assert_eq!(error.kind(), ExitKind::Usage);
    }
}

#[test]
fn extra_columns_are_dropped_only_on_request() {
    let text = "key,value,extra\na,1,2";
    assert!(parse("", text).is_err());
    assert_eq!(parse("--value-field value", text).unwrap(), ["line 2: a=1"]);
}

#[test]
fn array_elements_can_cross_the_read_buffer() {
    let rows = [1, 300_000, 2].map(|size| json!({"key": "k", "value": "v".repeat(size)}));
    let parsed = parse("", json!(rows).to_string()).unwrap();
    assert_eq!(parsed[2], "line 1, record 3: k=vv");
}

#[test]
fn column_limit_applies_to_each_record() {
    let error = parse("", format!("key,value\n{}", ",".repeat(70_000))).unwrap_err();
    assert!(error.to_string().contains("more than 65536 columns"));
    assert!(parse("", format!("key,value\n{}", "a,1\n".repeat(70_000))).is_ok());
}

#[test]
fn stray_quotes_neither_join_rows_nor_disappear() {
    for text in ["key,value\na,\"x\nb,\"y\n", "key,value\na,\"x\" y\nb,z"] {
        let error = parse("", text).unwrap_err().to_string();
        assert!(error.starts_with("line 2: a quoted field"), "{error}");
        assert_eq!(parse("--no-quoting", text).unwrap().len(), 2);
    }
    assert_eq!(parse("", "key,value\na,5\"").unwrap(), ["line 2: a=5\""]);
}

#[test]
fn tsv_header_is_not_imported_as_a_row() {
    let text = "key\tvalue\r\na\t1\r\n";
    assert!(parse("", text).is_err());
    assert_eq!(parse("--value-field value", text).unwrap(), ["line 2: a=1"]);
    assert_eq!(parse("--no-header", text).unwrap().len(), 2);
}

#[test]
fn truncated_arrays_and_gzip_files_are_rejected() {
    let array = br#"[{"key":"a","value":"1"}, {"key":"b","value":"2"}]"#.to_vec();
    let mut gzip = Vec::new();
    let mut encoder = GzEncoder::new(&b"key,value\na,1\nb,2\n"[..], Compression::fast());
    encoder.read_to_end(&mut gzip).unwrap();
    for whole in [array, gzip] {
        assert_eq!(parse("", &whole).unwrap().len(), 2);
        for length in 0..whole.len() {
            assert!(parse("", &whole[..length]).is_err(), "{length}");
        }
    }
}

/// A router that serves batches of puts and gets. A value of `always N` or `once N` is rejected
/// with status `N`, and a value of `invalid` fails its whole batch. Every get returns `old`.
#[derive(Default)]
struct MockRouter {
    /// The last put that was applied to each key.
    puts: HashMap<String, Value>,
    rejected_keys: HashSet<String>,
}

impl MockRouter {
    fn batch(&mut self, body: &str) -> (StatusCode, Json<Value>) {
        let problem =
            |status: u16| json!({"status": status, "code": "c", "detail": "d", "request_id": ""});
        if body.contains("invalid") {
            return (StatusCode::PAYLOAD_TOO_LARGE, Json(problem(413)));
        }
        let body: Value = serde_json::from_str(body).unwrap();
        let mut results = Vec::new();
        let mut blocked = HashSet::new();
        for put in body["ops"].as_array().unwrap().iter().map(|op| &op["put"]) {
            if put.is_null() {
                results.push(json!({
                    "status": 200, "value": "old", "revision": "7", "create_revision": "7",
                    "version": 1,
                }));
                continue;
            }
            let key = put["key"].as_str().unwrap().to_owned();
            let status = match put["value"].as_str().unwrap().split_once(' ') {
                _ if blocked.contains(&key) => 503,
                Some((when, status))
                    if when == "always" || self.rejected_keys.insert(key.clone()) =>
                {
                    blocked.insert(key);
                    status.parse().unwrap()
                }
                _ => {
                    self.puts.insert(key, put.clone());
                    201
                }
            };
            results.push(json!({"status": status, "revision": "7", "error": problem(status)}));
        }
        (StatusCode::OK, Json(json!({"results": results})))
    }
}

/// Imports a file. Returns the result and the last put of each key.
async fn import(flags: &str, text: &str) -> (CliResult, HashMap<String, Value>) {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    import_path(flags, file.path().to_owned()).await
}

async fn import_path(flags: &str, path: std::path::PathBuf) -> (CliResult, HashMap<String, Value>) {
    let router = Arc::new(Mutex::new(MockRouter::default()));
    let served = router.clone();
    let batch = move |body: String| async move { served.lock().unwrap().batch(&body) };
    let routes = axum::Router::new().route("/v1/batch", axum::routing::post(batch));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, routes).await });
    let mut args = args(&format!("- --router {address} {flags}"));
    args.file = Some(path);
    let result = run(args).await;
    (result, router.lock().unwrap().puts.clone())
}

#[tokio::test]
async fn last_row_wins_for_duplicate_keys_despite_retries() {
    let mut text = "0\tonce 504\n1\tonce 429\n\nb\tonce 503\n".to_owned();
    text.extend((0..3_000).map(|number| format!("{}\t{number}\n", number % 2)));
    // This flag sends every row, as a pipe does. The mock ignores its condition.
    let (result, puts) = import("--prefix p/ --if-absent", &text).await;
    result.unwrap();
    for (key, value) in [("p/0", "2998"), ("p/1", "2999"), ("p/b", "once 503")] {
        assert_eq!(puts[key]["value"], value);
    }
}

/// The first put has an unknown outcome, so it could still overwrite the second. A pipe cannot be
/// read twice to skip that put, but a file can.
#[tokio::test]
async fn pipe_with_repeated_keys_reports_a_write_that_may_be_late() {
    let text = "a\tonce 504\na\t2\n";
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(text.as_bytes()).unwrap();
    drop(writer);
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
    let (result, _) = import_path("", path.into()).await;
    assert_eq!(result.unwrap_err().kind(), ExitKind::OutcomeUnknown);
    import("", text).await.0.unwrap();
}

#[tokio::test]
async fn file_sends_only_the_last_row_of_a_key() {
    let (result, puts) = import("", "a\tinvalid\nb\t1\na\t2").await;
    result.unwrap();
    assert_eq!([&puts["a"]["value"], &puts["b"]["value"]], ["2", "1"]);
}

#[tokio::test]
async fn failed_import_writes_all_earlier_rows_and_reports_the_count() {
    for value in ["invalid", "always 403"] {
        let mut lines: Vec<_> = (1..=3_000).map(|line| format!("{line}\tv")).collect();
        lines[1_498] = "1499\tonce 503".to_owned();
        lines[1_499] = format!("1500\t{value}");
        let (result, puts) = import("--concurrency 2", &lines.join("\n")).await;
        let error = result.unwrap_err().to_string();
        let expected = format!("import failed, {} rows written: line 1500:", puts.len());
        assert!(error.starts_with(&expected), "{error}");
        assert!((1..1_500).all(|line: u32| puts.contains_key(&line.to_string())));
    }
}

#[tokio::test]
async fn resumed_import_writes_only_the_rows_that_differ() {
    // The mock has the value `old` for every key, without a lease or a TTL.
    let rows = json!([
        {"key": "same", "value": "old"},
        {"key": "changed", "value": "new"},
        {"key": "leased", "value": "old", "lease": "7"},
        {"key": "passing", "value": "old", "expires_ms": clock::wall_ms() + 3_600_000},
    ]);
    let (result, puts) = import("--resume", &rows.to_string()).await;
    result.unwrap();
    assert!(puts.len() == 3 && !puts.contains_key("same"), "{puts:?}");
}

/// A sorted file is read in up to 8 *parts* at once, so that its writes go to several ranges. The
/// keys here ascend, descend, are shuffled, and have one repeat.
#[test]
fn only_large_sorted_files_without_repeats_have_several_parts() {
    let parts = |rows: u64, keys, key: fn(u64) -> u64| {
        let mut order = KeyOrder::default();
        for row in 0..rows {
            order.add(crate::kv::rows::RawRow {
                key: key(row).to_be_bytes().into(),
                value: vec![0; 1_000],
                ..Default::default()
            });
        }
        order.parts(Totals { rows, keys })
    };
    assert_eq!(parts(1_000, 1_000, |row| row), 8);
    assert_eq!(parts(1_000, 1_000, |row| !row), 8);
    assert_eq!(parts(1_000, 1_000, u64::reverse_bits), 1);
    assert_eq!(parts(1_000, 999, |row| row.max(1)), 1);
    assert_eq!([0, 10].map(|rows| parts(rows, rows, |row| row)), [1, 1]);
}

#[test]
fn parts_are_read_at_once_and_have_each_row_once() {
    let text = String::from_iter((0..10).map(|key| format!("{key}\tv\n")));
    let parser = args("-").parse;
    let read = |sink: Sink<'_>| parser.read(Cursor::new(text.clone()), b"", sink);

    // The three parts start at the keys 0, 3 and 6. None can continue until all have begun.
    let (barrier, keys) = (Barrier::new(3), Mutex::new(Vec::new()));
    let result = parts::read_all(10, 3, read, &|_, row| {
        keys.lock().unwrap().push(row.key[0]);
        if b"036".contains(&row.key[0]) {
            barrier.wait();
        }
        Ok(())
    });
    assert!(result.unwrap(), "the file has no checksum");
    let mut keys = keys.into_inner().unwrap();
    keys[..3].sort();
    keys[3..].sort();
    assert_eq!(keys, b"0361245789");
}

#[tokio::test]
async fn sorted_file_is_imported_completely_despite_overload() {
    let mut lines = Vec::from_iter((0..1_000).map(|key| format!("{key:04}\t{key:0200}")));
    lines[500] = "0500\tonce 429".to_owned();
    let (result, puts) = import("", &lines.join("\n")).await;
    result.unwrap();
    assert_eq!(puts.len(), 1_000);
}

#[tokio::test]
async fn partial_import_exits_with_outcome_unknown() {
    for (text, kind, written) in [
        ("a\talways 507\nb\talways 507", ExitKind::Unavailable, 0),
        ("a\t1\nb\talways 507", ExitKind::OutcomeUnknown, 1),
        ("a\t1\nno tab", ExitKind::Usage, 0),
    ] {
        let (result, puts) = import("", text).await;
        assert_eq!((result.unwrap_err().kind(), puts.len()), (kind, written));
    }
}

#[tokio::test]
async fn retries_end_after_the_timeout() {
    let (result, _) = import("--timeout 100ms", "a\talways 504").await;
    assert!(result.unwrap_err().to_string().contains("line 1:"));
}

#[tokio::test]
async fn rows_keep_their_remaining_ttl_and_lease() {
    let rows = json!([
        {"key": "passing", "value": "1", "expires_ms": clock::wall_ms() + 3_600_000},
        {"key": "over", "value": "1", "expires_ms": 1_700},
        {"key": "lasting", "value": "1"},
        {"key": "leased", "value": "1", "lease": "7"},
    ]);
    let (result, puts) = import("", &rows.to_string()).await;
    result.unwrap();
    assert!(matches!(puts["passing"]["ttl"].as_u64(), Some(1..=3_600)));
    assert!(!puts.contains_key("over"));
    assert_eq!((&puts["lasting"], &puts["leased"]), (&rows[2], &rows[3]));
}

#[test]
fn remaining_ttl_is_rounded_up_and_capped() {
    for (expires_ms, seconds) in [
        (None, None),
        (Some(0), Some(0)),
        (Some(10_000), Some(0)),
        (Some(10_001), Some(1)),
        (Some(11_000), Some(1)),
        (Some(u64::MAX), Some(MAX_TTL_SECONDS)),
    ] {
        assert_eq!(seconds_left(expires_ms, 10_000), seconds, "{expires_ms:?}");
    }
}

#[test]
fn large_rows_get_a_batch_of_their_own() {
    assert_eq!(batch_length([8 << 20, 1].into_iter()), 1);
    assert_eq!(batch_length([1, 1, 8 << 20, 1].into_iter()), 2);
}

#[test]
fn dumps_of_consul_and_etcd_are_decoded() {
    let consul = r#"[{"key": "a/b", "flags": 0, "value": "ODA="}]"#;
    assert_eq!(parse("", consul).unwrap(), ["line 1: a/b=80"]);
    assert_eq!(
        parse("--value-field value", consul).unwrap(),
        ["line 1: a/b=ODA="]
    );

    let etcd = json!([
        {"key": "YQ==", "mod_revision": 7, "value": "ODA="},
        {"key": "Yg==", "mod_revision": 8},
    ]);
    let dump = format!(r#"{{"header":{{"cluster_id":1,"revision":8}},"kvs":{etcd},"count":2}}"#);
    let expected = ["line 1: a=80", "line 1, record 2: b="];
    assert_eq!(parse("", &dump).unwrap(), expected);
    assert_eq!(parse("", etcd.to_string()).unwrap(), expected);
    assert_eq!(parse("", dump.replace('{', "{\n  ")).unwrap().len(), 2);

    for length in 1..dump.len() {
        assert!(parse("", &dump[..length]).is_err(), "{}", &dump[..length]);
    }
    for (old, new, error) in [
        (r#""count""#, r#""more":true,"count""#, "without --limit"),
        (
            r#""mod_revision":8"#,
            r#""mod_revision":8,"lease":5"#,
            "never expire",
        ),
        (r#","value":"ODA=""#, "", "without --keys-only"),
        ("ODA=", "not base64", "dump of etcd"),
    ] {
        let message = parse("", dump.replace(old, new)).unwrap_err().to_string();
        assert!(message.contains(error), "{message}");
    }
}
