//! Checks that the users' pages contain no level numbers, rule names, simulator seeds or benchmark keys.

use crate::finding::Finding;

/// The names of products that look like a rule or a benchmark key, in addition to S3.
const PRODUCTS: &[(&str, &str)] = &[("Backblaze", "B2"), ("Cloudflare", "R2")];

pub(crate) fn check(file: &str, text: &str) -> Vec<Finding> {
    if !is_for_users(file) {
        return Vec::new();
    }
    let finding = |(content, line): (&str, u32)| {
        let words = content.split(|c: char| !c.is_alphanumeric() && c != '_');
        let words = words.filter(|word| !word.is_empty());
        let mut pairs = std::iter::once("").chain(words.clone()).zip(words);
        let text = pairs.find_map(|(previous, word)| objection(previous, word))?;
        let file = file.to_owned();
        Some(Finding { file, line, text })
    };
    text.lines().zip(1..).filter_map(finding).collect()
}

fn is_for_users(file: &str) -> bool {
    match file.strip_prefix("docs/") {
        Some(page) => !page.starts_with("internals/") && page != "ARCHITECTURE.md",
        None => matches!(file, "README.md" | "CHANGELOG.md"),
    }
}

/// Returns why `word` does not belong on a users' page.
fn objection(previous: &str, word: &str) -> Option<String> {
    let is_number = |text: &str| text.parse::<u8>().is_ok();
    let is_key = word
        .strip_prefix(|c: char| c.is_ascii_uppercase())
        .is_some_and(is_number);
    if matches!(previous, "level" | "Level" | "levels" | "Levels") && is_number(word) {
        Some(format!(
            "names level {word}; write \"after `ubsctl upgrade finish`\", or nothing"
        ))
    } else if matches!(word, "seed" | "Seed" | "seeds" | "Seeds") {
        Some("mentions a simulator seed; move it to docs/internals".to_owned())
    } else if is_key && word != "S3" && !PRODUCTS.contains(&(previous, word)) {
        Some(format!(
            "{word} looks like a rule or a benchmark key; describe it in words"
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn internal_names_are_found_only_on_users_pages() {
        for line in [
            "It needs [cluster level 13](upgrade.md).",
            "It waits ([rule T5](x.md)).",
            "`ubs-sim --seed 497`",
            "`make bench ONLY=T22`",
            "| B2 | bytes sent |",
        ] {
            assert_eq!(check("docs/operating/x.md", line).len(), 1, "{line}");
            assert_eq!(check("README.md", line).len(), 1, "{line}");
            assert_eq!(check("docs/internals/x.md", line), [], "{line}");
        }
    }

    #[test]
    fn products_and_units_are_accepted() {
        let text = "S3, Backblaze B2, MD5, QD32, 1.5T, 8 levels of clones\n| 0.3 | 13 |";
        assert_eq!(check("README.md", text), []);
    }
}
