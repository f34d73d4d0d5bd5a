//! Reports the clones whose flatten is stalled.

use super::finding::{Finding, Level};
use crate::operations::stalled_flatten;
use crate::text::some_names;
use control_api::VolumeView;

/// Returns one finding for all stalled flattens, because a full or offline store may stall many.
pub(super) fn finding(volumes: &[VolumeView]) -> Option<Finding> {
    let mut stalled = volumes
        .iter()
        .filter_map(|v| Some((v, stalled_flatten(v)?)));
    let (first, problem) = stalled.next()?;
    let others: Vec<&VolumeView> = stalled.map(|(v, _)| v).collect();
    let mut found = format!("volume {}: {}", first.name, problem.description);
    if !others.is_empty() {
        found += &format!("; also stalled: {}", some_names(&others));
    }
    let remedy = problem.remedy;
    Some(Finding::new(Level::Warning, "flatten", found, remedy))
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::FlattenView;

    #[test]
    fn stalled_flattens_are_one_finding() {
        let clone = |name: &str, problem: &str| VolumeView {
            name: name.into(),
            flatten: Some(FlattenView {
                problem: problem.into(),
                ..FlattenView::default()
            }),
            ..VolumeView::default()
        };
        assert_eq!(finding(&[VolumeView::default(), clone("a", "")]), None);
        let offline = "store-1 is offline; bring it back";
        let found = finding(&[clone("a", ""), clone("b", offline), clone("c", offline)]).unwrap();
        assert_eq!(
            found.found,
            "volume b: its flatten is stalled: store-1 is offline; also stalled: c"
        );
        assert_eq!(found.remedy, "bring it back");
    }
}
