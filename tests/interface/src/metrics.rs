//! Lists the names and labels of metrics, for the compatibility check.

use crate::Lines;

/// Labels whose values are part of the interface. The values of other labels are data.
const ENUM_LABELS: [&str; 2] = ["kind", "program"];

/// Returns one line per metric of an OpenMetrics response, with the program, the metric's name and its labels.
pub fn metrics(program: &str, text: &str) -> Lines {
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let names = samples.filter_map(|line| line.rsplit_once(' ').map(|(name, _)| name));
    names
        .map(|name| format!("{program} {}", without_data(name)))
        .collect()
}

fn without_data(name: &str) -> String {
    let Some((name, labels)) = name.strip_suffix('}').and_then(|name| name.split_once('{')) else {
        return name.to_owned();
    };
    // None of our label values contains a comma.
    let labels = labels.split(',').map(|label| match label.split_once('=') {
        Some((key, _)) if !ENUM_LABELS.contains(&key) => key,
        _ => label,
    });
    let mut labels: Vec<&str> = labels.collect();
    labels.sort_unstable();
    format!("{name}{{{}}}", labels.join(","))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn label_names_are_listed_without_data_values() {
        let text = "# TYPE a counter\na_total{store=\"/x y\",kind=\"reads\"} 7\nb 1\n# EOF\n";
        let lines: Vec<String> = metrics("p", text).into_iter().collect();
        assert_eq!(lines, ["p a_total{kind=\"reads\",store}", "p b"]);
    }
}
