//! Checks that this build applies Raft entries exactly as earlier releases did.
//!
//! A release could keep the format of an entry and still apply it differently, for example with
//! another size limit. Replicas that run different releases would then diverge. So
//! `tests/fixtures/VERSION` has logs (`NAME.log.gz`), and checksums of their results and of the
//! state (`NAME.txt`). This module replays the logs and compares the checksums. The logs are
//! generated only by `just formats`.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::ops::RangeInclusive;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use holdfast_fuzz::schema::Tracer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{NEWEST, RELEASES, fail, read, read_lines, released, supported, without_comment};

/// The ID of a Raft group, and an encoded entry of its log.
pub(crate) type Entry = (u64, Bytes);

/// State machines that apply a log.
pub(crate) trait Machine: Clone {
    /// Returns the initial state.
    fn initial() -> Self;

    /// Applies an entry. Returns its encoded result, and a description of each outcome in that.
    fn apply(&mut self, entry: &Entry, coverage: &mut Coverage) -> (Bytes, Vec<String>);

    /// Returns a checksum of everything that is stored.
    fn checksum(&self) -> u64;
}

/// One test case: a few entries, whose checksums are one line of `NAME.txt`. The released logs are
/// stored in this format, so it must not change.
#[derive(Serialize, Deserialize)]
struct Case {
    name: String,
    /// True if the following cases start from the state before this one.
    is_undone: bool,
    entries: Vec<Entry>,
}

/// Builds a log, and applies it to keep track of the state.
pub(crate) struct Log<M> {
    pub(crate) machine: M,
    cases: Vec<Case>,
}

impl<M: Machine> Log<M> {
    /// Appends entries on whose effect the following cases build.
    pub(crate) fn push(&mut self, name: &str, entries: impl IntoIterator<Item = Entry>) {
        self.undone(name, entries);
        let case = self.cases.last_mut().expect("a case was added");
        case.is_undone = false;
        for entry in &case.entries {
            self.machine.apply(entry, &mut Coverage::default());
        }
    }

    /// Appends entries that are applied to a copy of the state.
    pub(crate) fn undone(&mut self, name: &str, entries: impl IntoIterator<Item = Entry>) {
        self.cases.push(Case {
            name: name.to_owned(),
            is_undone: true,
            entries: entries.into_iter().collect(),
        });
    }

    /// Searches `sizes` for the first at which the last outcome of `entries` is an error. Appends
    /// the cases at and just beyond that limit.
    pub(crate) fn limit(
        &mut self,
        name: &str,
        sizes: RangeInclusive<usize>,
        entries: impl Fn(usize) -> Vec<Entry>,
    ) {
        let is_accepted = |size| {
            let mut machine = self.machine.clone();
            let mut outcomes = Vec::new();
            for entry in entries(size) {
                outcomes = machine.apply(&entry, &mut Coverage::default()).1;
            }
            !outcomes.last().expect("an outcome").contains("Err(")
        };
        let (mut at, mut beyond) = (*sizes.start(), *sizes.end());
        let is_inside = is_accepted(at) && !is_accepted(beyond);
        assert!(is_inside, "{name}: the limit is not in {sizes:?}");
        while at + 1 < beyond {
            match at.midpoint(beyond) {
                size if is_accepted(size) => at = size,
                size => beyond = size,
            }
        }
        self.undone(&format!("{name}: at the limit"), entries(at));
        self.undone(&format!("{name}: beyond the limit"), entries(beyond));
    }
}

/// The variants of some enums that a log has not used yet.
#[derive(Default)]
pub(crate) struct Coverage(BTreeMap<&'static str, BTreeSet<String>>);

impl Coverage {
    /// Records the use of a variant, and requires the use of all others of its enum.
    pub(crate) fn add<T: Serialize + DeserializeOwned>(&mut self, variant: &T) {
        let unused = self.0.entry(type_name::<T>()).or_insert_with(|| {
            let mut tracer = Tracer::default();
            let name = tracer.trace::<T>();
            BTreeSet::from_iter(tracer.types[name.trim_matches('`')].clone())
        });
        if !unused.is_empty() {
            // postcard encodes the variant's index first, and each line of the traced schema starts
            // with an index.
            let index = postcard::to_stdvec(variant).expect("an encodable value")[0];
            unused.retain(|line| !line.starts_with(&format!("{index} ")));
        }
    }
}

/// Replays the logs called `name`. `generate` writes that of the newest version.
pub(crate) fn check<M: Machine>(name: &str, generate: fn(&mut Log<M>)) {
    // Replay the logs of all released versions, not only the supported ones. Before 0.5, finalizing
    // an upgrade left idle ranges alone, so a log can still hold entries of any earlier version.
    // The release after 0.5 can drop those of 0.4 and earlier.
    let versions = BTreeSet::from_iter(released(RELEASES).chain(supported()));
    for version in versions.into_iter().rev() {
        let log_file = format!("{name}.log.gz");
        let mut log = Vec::new();
        GzDecoder::new(&read(version, &log_file, || encode(generate))[..])
            .read_to_end(&mut log)
            .expect("a gzip file");
        let cases: Vec<Case> = postcard::from_bytes(&log).expect("a list of cases");

        let mut machine = M::initial();
        let mut coverage = Coverage::default();
        let today = Vec::from_iter(cases.iter().map(|case| {
            if case.is_undone {
                replay(&mut machine.clone(), case, &mut coverage)
            } else {
                replay(&mut machine, case, &mut coverage)
            }
        }));

        let text_file = format!("{name}.txt");
        let frozen = read_lines(version, &text_file, &today);
        for (index, line) in today.iter().enumerate() {
            if frozen.get(index).map(String::as_str) != Some(without_comment(line)) {
                let difference = format!("line {} is now\n{line}", index + 1);
                fail(version, &text_file, &difference);
            }
        }
        coverage.0.retain(|_, unused| !unused.is_empty());
        if version == NEWEST && !coverage.0.is_empty() {
            let difference = format!("{name}_log.rs needs cases for {:#?}", coverage.0);
            fail(version, &log_file, &difference);
        }
    }
}

fn encode<M: Machine>(generate: fn(&mut Log<M>)) -> Vec<u8> {
    let mut log = Log {
        machine: M::initial(),
        cases: Vec::new(),
    };
    generate(&mut log);
    let cases = postcard::to_stdvec(&log.cases).expect("an encodable value");
    let mut file = GzEncoder::new(Vec::new(), Compression::best());
    file.write_all(&cases).expect("write to memory");
    file.finish().expect("write to memory")
}

/// Returns a line with checksums of the results and the state. Its comment has the last outcomes.
fn replay(machine: &mut impl Machine, case: &Case, coverage: &mut Coverage) -> String {
    let mut results = xxh3_64(b"");
    let mut outcomes = Vec::new();
    for entry in &case.entries {
        let (result, described) = machine.apply(entry, coverage);
        results = xxh3_64_with_seed(&result, results);
        outcomes.extend(described);
    }
    let shown = if outcomes.len() > 8 { 2 } else { 8 };
    let omitted = outcomes.len().saturating_sub(shown);
    if omitted > 0 {
        outcomes.splice(..omitted, [format!("{omitted} more")]);
    }
    let (state, name) = (machine.checksum(), &case.name);
    format!(
        "{results:016x} {state:016x} {name} # {}",
        outcomes.join("; ")
    )
}

/// Returns the start of a value's debug output, without formatting the rest.
pub(crate) fn describe(value: &impl std::fmt::Debug) -> String {
    let mut buffer = [0; 80];
    let mut unused = &mut buffer[..];
    let _ = write!(unused, "{value:?}");
    let unused = unused.len();
    String::from_utf8_lossy(&buffer[..buffer.len() - unused]).into_owned()
}
