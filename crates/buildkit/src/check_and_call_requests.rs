//! Frontend subrequests, which inspect a Dockerfile without building it (`docker build --check` and `--call`).

use crate::frontend_attributes::{BuildKitRequest, FrontendSubrequest};
use crate::shared_server_state::BuildKitServer;
use crate::solve::fetch_dockerfile;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_build::{BuildTarget, LintResult, lint_dockerfile, list_build_targets};
use skep_image::ImageStore;
use skep_model::{Error, Result};
use std::collections::{BTreeMap, HashMap};

/// Version of the response format.
const VERSION: &str = "1.0.0";

impl BuildKitServer {
    /// Answers a query about a Dockerfile, such as a lint check, without building it. Returns the answer as the result
    /// metadata that BuildKit clients expect.
    ///
    /// # Errors
    /// The Dockerfile is missing or is not on the client.
    pub(crate) async fn serve_subrequest(
        &self,
        question: FrontendSubrequest,
        request: &BuildKitRequest,
    ) -> Result<HashMap<String, Vec<u8>>> {
        if !request.address.is_empty() && !request.has_own_dockerfile {
            return Err(Error::not_implemented("only a Dockerfile of this machine can be looked at without a build"));
        }
        let session = self.0.sessions.wait_for_session(&request.session).await?;
        let session_for_dir =
            self.find_session_serving_directory(request, &request.dockerfile_directory, &session).await?;
        let name = request.dockerfile_name();
        let (text, _) = fetch_dockerfile(&session_for_dir, &request.dockerfile_directory, name).await?;
        let reply = match question {
            FrontendSubrequest::Lint => {
                lint_dockerfile_to_json(self.0.engine.images(), &text, name, &request.options.build_args)
            }
            FrontendSubrequest::Targets => build_targets_json(&list_build_targets(&text)?, &text),
        };
        // The client exits with this status code.
        let has_findings = reply["warnings"].as_array().is_some_and(|found| !found.is_empty());
        let code = if has_findings || !reply["buildError"].is_null() { "1" } else { "0" };
        let plain = serde_json::to_vec_pretty(&reply).map_err(|e| Error::internal(e.to_string()))?;
        let fields = [
            ("result.json", plain.clone()),
            ("result.txt", plain),
            ("result.statuscode", code.into()),
            ("version", VERSION.into()),
        ];
        Ok(fields.map(|(name, value)| (name.to_owned(), value)).into())
    }
}

/// Lints a Dockerfile and returns the warnings in BuildKit's JSON format.
#[must_use]
pub fn lint_dockerfile_to_json(
    images: &ImageStore,
    text: &str,
    name: &str,
    arguments: &BTreeMap<String, Option<String>>,
) -> Value {
    let variables = |image: &str| images.resolve(image).ok().map(|image| image.config.env);
    let LintResult { warnings, error, .. } = lint_dockerfile(text, arguments, &variables);
    let warnings: Vec<Value> = warnings
        .iter()
        .map(|warning| {
            json!({
                "ruleName": warning.rule,
                "description": warning.description,
                "url": warning.documentation_url(),
                "detail": warning.detail,
                "location": source_location_json(warning.line),
            })
        })
        .collect();
    let source = json!({"filename": name, "language": "Dockerfile", "data": STANDARD.encode(text)});
    let mut found = json!({"warnings": warnings, "sources": [source]});
    if let Some((message, line)) = error {
        found["buildError"] = json!({"message": message, "location": source_location_json(line)});
    }
    found
}

fn build_targets_json(targets: &[BuildTarget], text: &str) -> Value {
    let shown = |target: &BuildTarget| {
        json!({
            "name": target.name,
            "default": target.is_default,
            "base": target.base,
            "platform": target.platform,
            "location": source_location_json(target.line),
        })
    };
    json!({"targets": targets.iter().map(shown).collect::<Vec<_>>(), "sources": [STANDARD.encode(text)]})
}

fn source_location_json(line: usize) -> Value {
    json!({"ranges": [{"start": {"line": line}, "end": {"line": line}}]})
}
