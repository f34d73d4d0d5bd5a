//! Tests that run real metad processes.

#[cfg(test)]
mod test {
    mod bucket_file;
    mod lab;
    mod lifecycle;
    mod members;
    mod rebuild;
    mod security;
}
