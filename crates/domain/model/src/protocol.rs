//! Names of the protocols that applications speak.

/// Protocols that the control plane knows.
const KNOWN: [&str; 7] = ["http", "http2", "tcp", "tls", "grpc", "kafka", "mysql"];

/// The known protocol that a text names, in whatever case it is written. Another text stays as it
/// is.
pub fn canonical(text: &str) -> &str {
    KNOWN
        .into_iter()
        .find(|known| text.eq_ignore_ascii_case(known))
        .unwrap_or(text)
}

/// The text names a known protocol.
pub fn is_known(text: &str) -> bool {
    KNOWN.contains(&canonical(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_does_not_matter() {
        for (text, expected) in [
            ("HTTP", "http"),
            ("gRPC", "grpc"),
            ("Http2", "http2"),
            ("tcp", "tcp"),
            ("Redis", "Redis"),
            ("", ""),
        ] {
            assert_eq!(canonical(text), expected);
        }
        assert!(is_known("MySQL") && !is_known("Redis") && !is_known(""));
    }
}
