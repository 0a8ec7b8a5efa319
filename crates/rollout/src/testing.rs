//! Helpers of the unit tests.

use crate::{Error, Request, Result, Session};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_api_types::Lossless;
use skep_api_types::operation::LineKind;

pub(crate) fn decode_test_json<T: DeserializeOwned>(json: Value) -> T {
    serde_json::from_value(json).unwrap()
}

/// Decodes `json`, runs `edit` on the result, and writes the changes back.
pub(crate) fn edit_test_json<T, R>(json: &mut Value, edit: impl FnOnce(&mut T) -> R) -> R
where
    T: DeserializeOwned + serde::Serialize + Clone,
{
    let mut object: Lossless<T> = decode_test_json(json.take());
    let result = edit(&mut object);
    *json = object.to_json();
    result
}

/// Maps each request, such as `GET /services`, to a status and a body.
pub(crate) struct FakeSession<F>(pub(crate) F);

#[async_trait::async_trait]
impl<F: Fn(&str) -> (u16, String) + Sync> Session for FakeSession<F> {
    async fn request(&self, request: Request<'_>) -> Result<Vec<u8>> {
        match self.0(&format!("{} {}", request.method, request.path)) {
            (..400, body) => Ok(body.into_bytes()),
            (status, message) => Err(Error::of_response(status, &message)),
        }
    }

    fn print(&self, _: LineKind, _: String) {}
}
