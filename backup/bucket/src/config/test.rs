//! Tests of valid and invalid bucket files.

use super::*;
use std::fs::{self, Permissions};

const GOOD: &str = r#"
    endpoint = "https://s3.example"
    region = "here"
    bucket = "safe"
    prefix = "ublkstor"
    access_key_id = "operator"
    secret_access_key = "hush-hush"
"#;

fn load(text: &(impl AsRef<[u8]> + ?Sized), mode: u32) -> Result<BucketConfig, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.toml");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    BucketConfig::load(dir.path(), "b").map_err(|e| e.to_string())
}

#[test]
fn a_minimal_file_loads_and_debug_output_hides_its_secret() {
    let config = load(GOOD, 0o600).unwrap();
    assert_eq!(config.connections, 8);
    assert!(config.path_style && !config.allow_plaintext);
    assert_eq!(config.secret_access_key, Some("hush-hush".into()));
    assert!(!format!("{config:?}").contains("hush"));
}

#[test]
fn a_file_that_others_may_read_is_refused() {
    for mode in [0o660, 0o604, 0o644, 0o620] {
        let message = load(GOOD, mode).unwrap_err();
        assert!(
            message.contains("chmod 0600 ") && message.contains("b.toml"),
            "{message}"
        );
    }
    for mode in [0o400, 0o440, 0o640] {
        assert!(load(GOOD, mode).is_ok(), "{mode:o}");
    }
}

#[test]
fn errors_name_the_key_and_never_show_the_secret() {
    let with = |line: &str| format!("{GOOD}{line}\n");
    let cases = [
        (GOOD.replace("region = \"here\"", ""), "region"),
        (with("conections = 3"), "conections"),
        (with("connections = 0"), "1 to 64"),
        (
            GOOD.replace("https://s3.example", "http://s3.example"),
            "allow_plaintext",
        ),
        (
            GOOD.replace("https://s3.example", "https://s3.example/safe"),
            "nothing else",
        ),
        (
            GOOD.replace("https://s3.example", "ftp://s3.example"),
            "https://",
        ),
        (GOOD.replace("\"ublkstor\"", "\"/ublkstor\""), "prefix"),
        (GOOD.replace("\"ublkstor\"", "\"a/../b\""), "prefix"),
        (GOOD.replace("\"safe\"", "\"\""), "bucket"),
        (
            GOOD.replace("\"hush-hush\"", "\"hush hush\""),
            "secret_access_key",
        ),
        (GOOD.replace("\"hush-hush\"", "hush-hush"), "line 7"),
    ];
    for (text, part) in cases {
        let message = load(&text, 0o600).unwrap_err();
        assert!(
            message.contains(part) && message.contains("b.toml"),
            "{part}: {message}"
        );
        assert!(!message.contains("hush"), "{message}");
    }
    for local in ["127.0.0.1:9000", "localhost", "[::1]:1"] {
        let text = GOOD.replace("https://s3.example", &format!("http://{local}"));
        assert!(load(&text, 0o600).is_ok(), "{local}");
    }
    let text = with("allow_plaintext = true").replace("https:", "http:");
    assert!(load(&text, 0o600).is_ok());
}

#[test]
fn a_bucket_name_cannot_escape_the_directory() {
    for name in ["", "../b", "a/b", "B", "a.b"] {
        let message = BucketConfig::load(Path::new("/nonexistent"), name).unwrap_err();
        assert!(matches!(message, ConfigError::Name(_)), "{name}: {message}");
    }
    let message = BucketConfig::load(Path::new("/nonexistent"), "b").unwrap_err();
    assert!(message.to_string().contains("/nonexistent/b.toml"));
}

#[test]
fn trailing_slashes_and_s3_urls_are_accepted() {
    let plain = load(GOOD, 0o600);
    for (from, to) in [
        ("\"safe\"", "\"safe/\""),
        ("\"safe\"", "\"s3://safe\""),
        ("\"safe\"", "\"s3://safe/\""),
        ("\"ublkstor\"", "\"ublkstor/\""),
        ("s3.example", "s3.example/"),
    ] {
        assert_eq!(load(&GOOD.replace(from, to), 0o600), plain, "{to}");
    }
    for name in ["safe/folder", "s3://safe/folder/", "/safe", "s3://"] {
        let error = load(&GOOD.replace("safe", name), 0o600).unwrap_err();
        assert!(error.contains("b.toml: bucket: "), "{error}");
    }
}

#[test]
fn incomplete_or_conflicting_options_name_the_key() {
    let (no_keys, _) = GOOD.split_once("access_key_id").unwrap();
    let token = "web_identity_token_file = '/run/token'\n";
    let role = format!("{token}role_arn = 'role'\n");
    let identity = format!("{role}sts_endpoint = 'https://sts.example'\n");
    assert!(load(&format!("{no_keys}{identity}"), 0o600).is_ok());
    for (base, lines, key) in [
        (no_keys, "", "access_key_id"),
        (no_keys, "access_key_id = 'id'", "secret_access_key"),
        (no_keys, token, "role_arn"),
        (no_keys, &role, "sts_endpoint"),
        (no_keys, &identity.replace("https", "http"), "sts_endpoint"),
        (GOOD, &identity, "web_identity_token_file"),
        (GOOD, "role_arn = 'role'", "web_identity_token_file"),
        (GOOD, "session_token = 'hush hush'", "session_token"),
        (GOOD, "proxy = 'user:hush@proxy.example:3128'", "proxy"),
        (GOOD, "proxy = 'socks5://user:hush@proxy.example'", "proxy"),
        (
            GOOD,
            "server_side_encryption = 'yes'",
            "server_side_encryption",
        ),
        (GOOD, "kms_key_id = 'key'", "kms_key_id"),
        (GOOD, "storage_class = 'DEEP_ARCHIVE'", "storage_class"),
    ] {
        let error = load(&format!("{base}{lines}"), 0o600).unwrap_err();
        assert!(
            error.contains(&format!("b.toml: {key}: ")),
            "{key}: {error}"
        );
        assert!(!error.contains("hush"), "{error}");
    }
}

#[test]
fn debug_output_hides_the_session_token_and_the_proxy_password() {
    let login = "user:hush@";
    let lines = format!("session_token = 'hush'\nproxy = 'http://{login}proxy.example:3128'");
    let config = load(&format!("{GOOD}{lines}"), 0o600).unwrap();
    assert!(!format!("{config:?}").contains("hush"));
}

#[test]
fn a_file_from_windows_has_the_same_meaning() {
    let expected = load(GOOD, 0o600).unwrap();
    let windows = format!("\u{feff}{}", GOOD.trim_end().replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(load(&windows, 0o600).unwrap(), expected);
    assert_eq!(load(&utf16, 0o600).unwrap(), expected);
    assert!(
        load(b"prefix = 'Z\xfcrich'", 0o600)
            .unwrap_err()
            .contains("save it as UTF-8")
    );
}

#[test]
fn a_relative_path_is_beside_the_bucket_file_unless_the_working_directory_has_it() {
    let mut config = load(GOOD, 0o600).unwrap();
    // Tests run in the directory of their crate.
    for (written, used) in [
        ("b.key", "/buckets/b.key"),
        ("/b.key", "/b.key"),
        ("Cargo.toml", "Cargo.toml"),
    ] {
        config.key_file = Some(written.into());
        config.resolve_paths(Path::new("/buckets"));
        assert_eq!(config.key_file, Some(used.into()));
    }
}
