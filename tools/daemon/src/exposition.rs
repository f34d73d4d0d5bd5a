//! Converts OpenMetrics text to the Prometheus text format (0.0.4). Samples have the same names in both.

/// Converts the text. Each metric family takes the name of its samples, and only help lines, type lines and samples are
/// kept.
pub(crate) fn to_prometheus_text(openmetrics: &str) -> String {
    let mut text = String::with_capacity(openmetrics.len());
    let mut help = None;
    for line in openmetrics.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ').map(|(_, help)| help);
        } else if let Some((name, kind)) = family(line) {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                "stateset" => ("", "gauge"),
                _ => ("", kind),
            };
            if let Some(help) = help.take() {
                text += &format!("# HELP {name}{suffix} {help}\n");
            }
            text += &format!("# TYPE {name}{suffix} {kind}\n");
        } else if !line.starts_with("# ") {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

fn family(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("# TYPE ")?.split_once(' ')
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn families_take_the_names_of_their_samples_and_samples_are_unchanged() {
        let openmetrics = "# HELP a_bytes Room.\n# TYPE a_bytes gauge\n# UNIT a_bytes bytes\na_bytes{k=\"x y\"} 7\n\
            # HELP a_build Version of it.\n# TYPE a_build info\na_build_info{v=\"1\"} 1\n\
            # HELP a_reads Reads.\n# TYPE a_reads counter\na_reads_total 3\n# EOF\n";
        let expected = "# HELP a_bytes Room.\n# TYPE a_bytes gauge\na_bytes{k=\"x y\"} 7\n\
            # HELP a_build_info Version of it.\n# TYPE a_build_info gauge\na_build_info{v=\"1\"} 1\n\
            # HELP a_reads_total Reads.\n# TYPE a_reads_total counter\na_reads_total 3\n";
        assert_eq!(to_prometheus_text(openmetrics), expected);
    }
}
