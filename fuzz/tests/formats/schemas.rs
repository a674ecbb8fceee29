//! Checks that the layouts of all postcard types that are sent or stored stay compatible.
//!
//! postcard encodes no field names, so another release would misread a type whose layout has
//! changed. Each cluster version therefore has its layouts in `tests/fixtures/VERSION/schema.txt`.
//!
//! The file lists the *roots*, such as a method's request, and then the types that they refer to.
//! Comparisons follow the references, so a type can be renamed or moved. Names of fields and
//! variants must stay, because only they reveal that two of the same type were swapped.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use holdfast_backup::format as backup;
use holdfast_common::proto::{kv, raft, rollback, sequencer, timing};
use holdfast_common::security::login::Claims;
use holdfast_common::types::key::Span;
use holdfast_common::types::revision::Revision;
use holdfast_fuzz::messages::MESSAGES;
use holdfast_fuzz::schema::Tracer;
use holdfast_placement::fsm as placement;
use holdfast_raft::rollback::WalHistory;
use holdfast_store::fsm::{apply, command, idempotency, range_row, state, transactions};
use holdfast_store::server::testing;
use serde::de::DeserializeOwned;

use crate::{NEWEST, fail, read_lines, supported, without_comment};

const FILE: &str = "schema.txt";
const ROOT: &str = "root ";

/// The lines of each root and type.
type Schema<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Returns the roots other than RPC messages. Lease rows are part of a range command.
fn other_roots(tracer: &mut Tracer) -> Vec<(&'static str, String)> {
    // Traces a type that another crate does not export.
    fn private<T: DeserializeOwned>(tracer: &mut Tracer, _: PhantomData<T>) -> String {
        tracer.trace::<T>()
    }
    macro_rules! roots {
        ($($name:literal: $type:ty,)*) => { vec![$(($name, tracer.trace::<$type>())),*] };
    }

    let mut roots = roots! {
        "response trailer": timing::StoreTiming,
        "login token": Claims,

        "range command": command::Command,
        "writes result": apply::WriteResults,
        "split result": apply::SplitResult,
        "merge result": apply::MergeResult,
        "sequencer result": Result<(), sequencer::Error>,
        "range row": range_row::RangeRow,
        "range row extension": state::Extension,
        "lock row": transactions::Lock,
        "decision row": (bool, Revision, Vec<(u32, kv::Action)>),
        "idempotency row": idempotency::IdempotencyRecord,

        "destroy intent": Option<Span>,
        "retained IDs": rollback::IdWatermarks,
        "WAL history": WalHistory,
        "WAL position": raft::WalPosition,

        "placement command": placement::command::Command,
        "placement result": placement::command::PlacementResult,
        "placement snapshot": placement::snapshot::StateSnapshot,
        "placement snapshot limits": placement::snapshot::LimitsSection,
        "placement snapshot manual changes": placement::manual::ManualChanges,

        "backup latest": backup::Latest,
        "backup manifest": backup::Manifest,
        "backup chunk": Vec<backup::Entry>,
    };
    let intent = private(tracer, testing::recovery_intent_type());
    roots.push(("recovery intent", intent));
    roots
}

/// Returns the lines of `schema.txt` for this build. Each root or type has a line with its name,
/// followed by indented lines with its layout, in which the names of types are in backticks.
fn today() -> Vec<String> {
    let mut tracer = Tracer::default();
    let mut lines = Vec::new();
    // `MESSAGES` lists each method's request, and then its response.
    for (message, side) in MESSAGES.iter().zip(["request", "response"].iter().cycle()) {
        let (method, name) = (message.method, message.name);
        lines.push(format!("{ROOT}{method:#06x} {side} # {name}"));
        lines.push(format!("    {}", (message.trace)(&mut tracer)));
    }
    for (name, layout) in other_roots(&mut tracer) {
        lines.extend([format!("{ROOT}{name}"), format!("    {layout}")]);
    }
    for (name, layouts) in tracer.types {
        lines.push(name);
        lines.extend(layouts.iter().map(|layout| format!("    {layout}")));
    }
    lines
}

fn parse(lines: &[impl AsRef<str>]) -> Schema<'_> {
    let mut schema = Schema::new();
    let mut name = "";
    for line in lines.iter().map(|line| without_comment(line.as_ref())) {
        match line.strip_prefix("    ") {
            Some(layout) => schema.entry(name).or_default().push(layout),
            None => name = line,
        }
    }
    schema
}

/// Checks that `new` differs from `old` only by additional roots and appended variants.
fn check_extends(old: &Schema<'_>, new: &Schema<'_>) -> Result<(), String> {
    let roots = old.keys().filter(|name| name.starts_with(ROOT));
    let mut pending = Vec::from_iter(roots.map(|name| (*name, *name)));
    let mut compared = BTreeSet::new();
    while let Some((old_name, new_name)) = pending.pop() {
        if !compared.insert((old_name, new_name)) {
            continue;
        }
        for (index, old_line) in old[old_name].iter().enumerate() {
            let Some(new_line) = new.get(new_name).and_then(|lines| lines.get(index)) else {
                return Err(format!("{old_name} has this on only one side: {old_line}"));
            };

            // The parts of a line alternate between text and the name of a type.
            let [old_parts, new_parts] = [*old_line, *new_line].map(|line| line.split('`'));
            let [old_text, new_text] = [old_parts.clone(), new_parts.clone()];
            if old_text.step_by(2).ne(new_text.step_by(2)) {
                return Err(format!("{old_name} differs:\n- {old_line}\n+ {new_line}"));
            }
            pending.extend(old_parts.zip(new_parts).skip(1).step_by(2));
        }
    }
    Ok(())
}

#[test]
fn schemas_are_frozen() {
    let today = today();
    for version in supported() {
        let frozen = read_lines(version, FILE, &today);
        let (old, new) = (parse(&frozen), parse(&today));
        let mut result = check_extends(&old, &new);
        // The newest version's file must also list everything that this build has.
        if version == NEWEST {
            result = result.and(check_extends(&new, &old));
        }
        if let Err(difference) = result {
            fail(version, FILE, &difference);
        }
    }
}

#[test]
fn every_method_has_a_schema() {
    let source = include_str!("../../../common/src/proto/mod.rs");
    let constants = source.lines().filter_map(|it| it.split_once(": u16 = 0x"));
    let mut declared = Vec::from_iter(constants.filter_map(|(_, hex)| hex.strip_suffix(';')));
    declared.retain(|hex| u16::from_str_radix(hex, 16).is_ok());
    let requests = MESSAGES.iter().step_by(2);
    let mut listed = Vec::from_iter(requests.map(|it| format!("{:04x}", it.method)));
    declared.sort();
    listed.sort();
    assert_eq!(listed, declared, "list each method in fuzz/src/messages.rs");
}

#[test]
fn only_renamed_types_appended_variants_and_new_roots_are_compatible() {
    // Root `a` is a list of the enum `E`, whose second variant holds the struct `S`.
    let old = "root a\n    [`E`]\nE\n    0 A ()\n    1 B `S`\nS\n    { x: u8, y: u8 }";
    for (from, to, is_compatible) in [
        ("S", "T", true),
        ("`S`", "`S`\n    2 C ()", true),
        ("root a", "root b\n    u8\nroot a", true),
        ("root a", "root b", false),
        ("\n    1 B `S`", "", false),
        ("0 A ()\n    1 B `S`", "0 B `S`\n    1 A ()", false),
        ("x: u8, y: u8", "y: u8, x: u8", false),
        ("y: u8", "y: u8, z: u8", false),
        ("y: u8", "y: u16", false),
    ] {
        let new = old.replace(from, to);
        let [old, new] = [old, &new].map(|text| Vec::from_iter(text.lines()));
        let result = check_extends(&parse(&old), &parse(&new));
        assert_eq!(result.is_ok(), is_compatible, "{new:?}");
    }
}
