//! Parses the value of `--store`: a device, and optionally its pool.

use control_state::Pool;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoreOption {
    pub(super) path: PathBuf,
    pub(super) pool: Option<Pool>,
}

impl StoreOption {
    /// A path may itself contain `=`. The value is therefore split only if it does not exist, and its first part does.
    pub(super) fn parse(value: PathBuf) -> Result<Self, String> {
        let is_absent = |path: &Path| matches!(path.try_exists(), Ok(false)) && !path.is_symlink();
        if let Some((path, pool)) = value.to_str().and_then(|text| text.rsplit_once('='))
            && is_absent(&value)
            && !is_absent(Path::new(path))
        {
            return Ok(Self {
                path: path.into(),
                pool: Some(pool.parse::<Pool>()?),
            });
        }
        Ok(Self {
            path: value,
            pool: None,
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_existing_path_with_an_equals_sign_names_no_pool() {
        let dir = tempfile::tempdir().unwrap();
        for file in ["a", "a=b"] {
            std::fs::write(dir.path().join(file), "").unwrap();
        }
        for (value, path, pool) in [
            ("a", "a", None),
            ("a=hdd", "a", Some("hdd")),
            ("a=b", "a=b", None),
            ("a=b=hdd", "a=b", Some("hdd")),
            ("missing=b", "missing=b", None),
        ] {
            let parsed = StoreOption::parse(dir.path().join(value)).unwrap();
            assert_eq!(parsed.path, dir.path().join(path));
            assert_eq!(parsed.pool.as_ref().map(Pool::name), pool);
        }
        for value in ["a=", "a=two words"] {
            assert!(
                StoreOption::parse(dir.path().join(value)).is_err(),
                "{value}"
            );
        }
    }
}
