//! Reports the volumes that have guessed blocks.

use super::finding::{Finding, Level};
use crate::operations::guessed_blocks;
use crate::text::some_names;
use control_api::VolumeView;

/// Returns one finding for all volumes, because one power cut may affect many.
pub(super) fn finding(volumes: &[VolumeView]) -> Option<Finding> {
    let live = volumes.iter().filter(|v| !v.is_deleted());
    let mut affected = live.filter_map(|v| Some((v, guessed_blocks(v)?)));
    let (first, problem) = affected.next()?;
    let others: Vec<&VolumeView> = affected.map(|(v, _)| v).collect();
    let mut found = format!("volume {}: {}", first.name, problem.description);
    if !others.is_empty() {
        found += &format!("; also affected: {}", some_names(&others));
    }
    Some(Finding::new(
        Level::Warning,
        "guesses",
        found,
        problem.remedy,
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::GuessesView;

    #[test]
    fn guesses_are_one_warning_that_gives_an_approximate_size_as_a_limit() {
        let volume = |name: &str, bytes| VolumeView {
            name: name.into(),
            guesses: GuessesView {
                bytes,
                is_approximate: true,
                ..GuessesView::default()
            },
            ..VolumeView::default()
        };
        assert_eq!(finding(&[volume("a", 0)]), None);
        let it = finding(&[volume("a", 0), volume("b", 8192), volume("c", 4096)]).unwrap();
        assert_eq!(it.level, Level::Warning);
        assert!(
            it.found.starts_with("volume b: it has at most 8.0 KiB"),
            "{it:?}"
        );
        assert!(it.found.ends_with("also affected: c"), "{it:?}");
    }
}
