//! Takes the key and the value of a row from a JSON or CSV record. Performs no I/O.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Context, Result, bail, ensure};
use csv::ByteRecord;
use serde::ser::{SerializeMap, Serializer};
use serde_json::value::RawValue;

use crate::kv::rows::{self, RawRow};

/// A JSON object whose values are left as text, so that numbers keep all their digits.
type Object<'a> = BTreeMap<String, &'a RawValue>;

/// Names of the fields to import.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a> {
    pub(super) key: &'a str,
    /// `None` selects the whole record, as JSON.
    pub(super) value: Option<&'a str>,
}

impl Fields<'_> {
    /// The columns of a CSV export.
    pub(super) const EXPORT: Self = Self {
        key: "key",
        value: Some("value"),
    };

    /// Builds a row from the text of a JSON object.
    pub(super) fn select_json(self, text: &[u8]) -> Result<RawRow> {
        let object: Object<'_> = serde_json::from_slice(text).map_err(rows::Error::from)?;
        let field = |name| lookup(&object, name).with_context(|| missing(name, object.keys()));
        let key = field(self.key)?;
        ensure!(
            matches!(key, [b'"' | b'-' | b'0'..=b'9', ..]),
            "the key field {:?} is not a string or a number",
            self.key
        );
        Ok(RawRow {
            key: json_content(key)?,
            value: json_content(self.value.map_or(Ok(text), field)?)?,
            ..RawRow::default()
        })
    }
}

/// Returns the text of a field. Dots select nested fields, unless a field has that exact name.
fn lookup<'a>(object: &Object<'a>, path: &str) -> Option<&'a [u8]> {
    let text = |name: &str| object.get(name).copied().map(RawValue::get);
    text(path).map(str::as_bytes).or_else(|| {
        let (outer, inner) = path.split_once('.')?;
        lookup(&serde_json::from_str(text(outer)?).ok()?, inner)
    })
}

/// Returns the content of a JSON string, or the text of any other value on one line.
fn json_content(text: &[u8]) -> Result<Vec<u8>, rows::Error> {
    if text.starts_with(b"\"") {
        return Ok(serde_json::from_slice::<String>(text)?.into_bytes());
    }
    // JSON strings contain no raw newlines, so trimming each line cannot change a string.
    let mut content = Vec::with_capacity(text.len());
    for line in text.split(|byte| *byte == b'\n') {
        content.extend_from_slice(line.trim_ascii());
    }
    Ok(content)
}

fn missing<'a>(name: &str, fields: impl Iterator<Item = &'a String>) -> String {
    let fields = format!("{:?}", Vec::from_iter(fields));
    format!("no field {name:?} among {fields:.500}: set --key-field, and optionally --value-field")
}

/// The columns of a table, and the indexes of those to import.
pub(super) struct Columns {
    names: Vec<String>,
    key: usize,
    value: Option<usize>,
}

impl Columns {
    /// Finds `fields` in the first record. If it is not a header, the columns are numbered from 1.
    pub(super) fn new(fields: Fields<'_>, first: &ByteRecord, is_header: bool) -> Result<Self> {
        let names = first.iter().zip(1u64..).map(|(name, number)| {
            if is_header {
                String::from_utf8_lossy(name).into_owned()
            } else {
                number.to_string()
            }
        });
        let names: Vec<String> = names.collect();
        let mut seen = HashSet::new();
        for name in &names {
            let is_used = name == fields.key || fields.value.is_none_or(|value| name == value);
            ensure!(
                !is_used || seen.insert(name),
                "the header has several columns named {name:?}"
            );
        }
        let index = |field: &str| {
            let index = names.iter().position(|name| name == field);
            let hint = match names.len() {
                1 => "; for another column separator, set --delimiter",
                _ => "",
            };
            index.with_context(|| missing(field, names.iter()) + hint)
        };
        let (key, value) = (index(fields.key)?, fields.value.map(index).transpose()?);
        Ok(Self { names, key, value })
    }

    /// Builds a row from a record.
    pub(super) fn select(&self, record: &ByteRecord) -> Result<RawRow> {
        let found = record.len();
        let expected = self.names.len();
        ensure!(
            found == expected,
            "the record has {found} columns, but the first has {expected}"
        );
        let value = match self.value {
            Some(index) => record[index].to_vec(),
            None => self.to_json(record)?,
        };
        Ok(RawRow {
            key: record[self.key].to_vec(),
            value,
            ..RawRow::default()
        })
    }

    /// Encodes a record as an object of strings, in column order.
    fn to_json(&self, record: &ByteRecord) -> Result<Vec<u8>> {
        let mut json = serde_json::Serializer::new(Vec::with_capacity(2 * record.as_slice().len()));
        let mut object = json.serialize_map(None)?;
        for (name, field) in self.names.iter().zip(record) {
            let Ok(field) = str::from_utf8(field) else {
                bail!("column {name:?} is not valid UTF-8: convert the file to UTF-8");
            };
            object.serialize_entry(name, field)?;
        }
        object.end()?;
        Ok(json.into_inner())
    }
}
