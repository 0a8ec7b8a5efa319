//! The names of extended attributes in the pax headers of a volume's tar. A pax key ends at its first `=`, so GNU tar
//! writes that as `%3D`, and `%` as `%25`.

/// Escapes a `%` only where it would be misread, so that other names look the same to readers that decode nothing.
pub fn escape_xattr_name(name: &str) -> String {
    name.replace("%25", "%2525").replace("%3D", "%253D").replace('=', "%3D")
}

pub fn unescape_xattr_name(escaped: &str) -> String {
    escaped.replace("%3D", "=").replace("%25", "%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_survives_without_an_equals_sign() {
        for name in ["user.a=b", "user.%3D", "user.%25", "user.%253D", "user.%=", "user.%%25=3D"] {
            let escaped = escape_xattr_name(name);
            assert!(!escaped.contains('='), "{escaped}");
            assert_eq!(unescape_xattr_name(&escaped), name);
        }
        assert_eq!(escape_xattr_name("user.100%"), "user.100%");
    }
}
