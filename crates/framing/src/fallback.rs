//! Connects to a node that has a second address.

use std::io;
use std::pin::pin;
use std::time::Duration;

/// How long the first address is tried alone. A firewall that drops packets costs each connection this time.
const HEAD_START: Duration = Duration::from_millis(200);

/// Returns the connection to whichever address accepts first, after a head start for `first`.
///
/// # Errors
/// Both fail. The error is that of `first`.
pub async fn connect_with_fallback<A, T, F: Future<Output = io::Result<T>>>(
    first: A,
    fallback: Option<A>,
    connect: impl Fn(A) -> F,
) -> io::Result<T> {
    let mut first = pin!(connect(first));
    let Some(fallback) = fallback else { return first.await };
    let mut second = Box::pin(connect(fallback));
    let delayed = async {
        tokio::time::sleep(HEAD_START).await;
        second.as_mut().await
    };
    let error = tokio::select! {
        biased;
        outcome = &mut first => match outcome {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        },
        outcome = delayed => return if outcome.is_ok() { outcome } else { first.await },
    };
    second.await.or(Err(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_fallback_serves_only_if_the_first_address_hangs_or_fails() {
        let connect = async |address: &'static str| match address {
            "hangs" => std::future::pending().await,
            "refuses" | "fails" => Err(io::Error::other(address)),
            _ => Ok(address),
        };
        for (first, winner) in [("one", "one"), ("hangs", "two"), ("refuses", "two")] {
            assert_eq!(connect_with_fallback(first, Some("two"), connect).await.unwrap(), winner);
        }
        assert_eq!(connect_with_fallback("refuses", Some("fails"), connect).await.unwrap_err().to_string(), "refuses");
    }
}
