//! Decides what `storaged --prepare-stores` does with each configured path. The command runs before every start of a
//! pod, so it must never destroy data that the operator has not just asked it to destroy.

/// What a path holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// The path does not exist.
    Absent,
    /// The parts of the device where other software keeps its metadata are all zero.
    Blank,
    /// A store of this cluster.
    OwnStore,
    /// Data that is not a store, such as a file system. The text describes it.
    Foreign(String),
    /// A store of another cluster, a damaged store, or a device that is in use. The text says which.
    Protected(String),
    /// The device cannot be examined, for this reason.
    Unreadable(String),
}

/// The configuration and the history of a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathSettings {
    /// `create_bytes` is set.
    pub may_create: bool,
    /// `wipe` is set.
    pub may_wipe: bool,
    /// A store of this server has been at this path before.
    pub has_held_store: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The store is ready for use.
    Keep,
    /// Create a store. With `wipe`, overwrite existing data.
    Format { wipe: bool },
    /// The path has lost its store. storaged reports that, and must still start to serve the other stores.
    Warn(String),
    /// Formatting would destroy data.
    Refuse(String),
    /// The path cannot be used.
    Fail(String),
}

pub fn choose(content: Content, settings: PathSettings) -> Action {
    let lost = |what: &str| {
        Action::Warn(format!(
            "it held a store before, but {what}; for a new disk, run `ubsctl store replace`"
        ))
    };
    match content {
        Content::OwnStore => Action::Keep,
        // storaged would create the file too.
        Content::Absent if settings.may_create => Action::Format { wipe: false },
        // Device names can change at a reboot, so this may be a disk that the operator never meant.
        Content::Absent if settings.has_held_store => lost("it does not exist now"),
        Content::Blank if settings.has_held_store => lost("it is blank now"),
        Content::Foreign(what) if settings.has_held_store => lost(&format!("now holds {what}")),
        Content::Protected(reason) | Content::Unreadable(reason) if settings.has_held_store => {
            lost(&format!("it cannot be used now: {reason}"))
        }
        Content::Blank => Action::Format { wipe: false },
        Content::Foreign(_) if settings.may_wipe => Action::Format { wipe: true },
        Content::Foreign(what) => Action::Refuse(format!(
            "it holds {what}; to overwrite that, set wipe = true for this store"
        )),
        Content::Protected(reason) => Action::Refuse(reason),
        Content::Absent => Action::Fail(
            "it does not exist; correct the path, or set create_bytes to create a file".into(),
        ),
        Content::Unreadable(reason) => Action::Fail(reason),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn all_settings() -> impl Iterator<Item = PathSettings> {
        (0..8).map(|bits| PathSettings {
            may_create: bits & 1 != 0,
            may_wipe: bits & 2 != 0,
            has_held_store: bits & 4 != 0,
        })
    }

    fn formats(content: Content, settings: PathSettings) -> bool {
        matches!(choose(content, settings), Action::Format { .. })
    }

    #[test]
    fn a_store_or_a_device_that_cannot_be_examined_is_never_formatted() {
        for settings in all_settings() {
            assert_eq!(choose(Content::OwnStore, settings), Action::Keep);
            assert!(!formats(Content::Protected("x".into()), settings));
            assert!(!formats(Content::Unreadable("x".into()), settings));
        }
    }

    #[test]
    fn a_device_is_formatted_only_once_and_its_data_is_wiped_only_on_request() {
        for settings in all_settings() {
            let is_new = !settings.has_held_store;
            assert_eq!(formats(Content::Blank, settings), is_new);
            assert_eq!(formats(Content::Absent, settings), settings.may_create);
            let wipes = formats(Content::Foreign("x".into()), settings);
            assert_eq!(wipes, is_new && settings.may_wipe);
        }
    }

    #[test]
    fn only_a_new_path_can_prevent_the_start_of_the_server() {
        for content in [
            Content::Absent,
            Content::Foreign("x".into()),
            Content::Protected("x".into()),
            Content::Unreadable("x".into()),
        ] {
            let mut settings = PathSettings::default();
            let action = choose(content.clone(), settings);
            assert!(matches!(action, Action::Refuse(_) | Action::Fail(_)));
            settings.has_held_store = true;
            assert!(matches!(choose(content, settings), Action::Warn(_)));
        }
    }
}
