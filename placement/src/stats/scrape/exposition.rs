//! Parser for the subset of the Prometheus text format that Holdfast processes emit. Performs no
//! I/O.

/// One sample line.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Series<'a> {
    /// Metric name, including the `_bucket`, `_sum` or `_count` suffix of a histogram.
    pub(crate) name: &'a str,
    labels: &'a str,
    /// The sample value.
    pub(crate) value: f64,
}

impl<'a> Series<'a> {
    /// Returns a label's value. Holdfast's labels are plain words and numbers, so escapes are not
    /// handled.
    pub(crate) fn label(&self, name: &str) -> Option<&'a str> {
        let mut rest = self.labels;
        while let Some((label, after)) = rest.split_once("=\"") {
            let (value, after) = after.split_once('"')?;
            if label.trim_start_matches([',', ' ']) == name {
                return Some(value);
            }
            rest = after;
        }
        None
    }
}

/// Parses the series whose names start with `prefix`, skipping malformed lines.
pub(crate) fn parse_series<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = Series<'a>> {
    text.lines()
        .filter(move |line| line.starts_with(prefix))
        .filter_map(parse_line)
}

fn parse_line(line: &str) -> Option<Series<'_>> {
    let (head, value) = line.rsplit_once(' ')?;
    let (name, labels) = match head.split_once('{') {
        Some((name, labels)) => (name, labels.strip_suffix('}')?),
        None => (head, ""),
    };
    let value = value.parse().ok()?;
    Some(Series {
        name,
        labels,
        value,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_lines_are_parsed_and_others_skipped() {
        let text = "# HELP a_total A.\na_total{op=\"get\",code=\"200\"} 3\n\nb \
                    1\na_bucket{le=\"+Inf\"} 4\na_broken{le= 1\na_x one";
        let parsed: Vec<_> = parse_series(text, "a_").collect();
        assert_eq!(parsed.len(), 2, "{parsed:?}");
        assert_eq!((parsed[0].name, parsed[0].value), ("a_total", 3.0));
        assert_eq!(
            (
                parsed[0].label("op"),
                parsed[0].label("code"),
                parsed[0].label("o")
            ),
            (Some("get"), Some("200"), None)
        );
        assert_eq!(parsed[1].label("le"), Some("+Inf"));
    }
}
