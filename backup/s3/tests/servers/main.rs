//! Conformance tests of the S3 client against a third-party S3 server. `tests/conform/s3.sh` starts the server, and
//! sets `UBS_TEST_BUCKET` to the bucket file for it.

#[cfg(test)]
mod test {
    mod needs_s3_server;
}
