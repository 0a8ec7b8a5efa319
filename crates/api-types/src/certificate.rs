//! The certificates of HTTPS routes, under `/skep/certificates`.

use crate::wire;

wire! {
    /// The certificate of one host. Times are in RFC 3339, and empty if there is none.
    pub Certificate {
        host: String,
        services: Vec<String>,
        /// An ACME challenge such as `http-01`, `secret NAME`, or the wildcard whose certificate is served.
        source: String,
        issuer: String,
        expires_at: String,
        /// `valid`, `renewing`, `pending`, `failed`, `expired`, `invalid` or `unused`.
        state: String,
        error: String,
        /// The earliest time of the next order.
        next_attempt_at: String,
    }
}
