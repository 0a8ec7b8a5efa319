//! `build --output`: exports the build result to local files.

use crate::client::{RequestPayload, append_query_parameter, build_query_string};
use crate::cmd::container::copy;
use crate::{Client, CommandResult, parse, stream};
use anyhow::{Context, anyhow};
use hyper::Method;
use std::path::PathBuf;

/// The format of a build's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutputFormat {
    Directory,
    Tar,
    /// An image archive that `skep load` can read and that is also a valid OCI image layout.
    Image,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct BuildOutput {
    form: OutputFormat,
    /// The destination path, or `-` for stdout.
    to: String,
}

/// The meaning of an `--output` value.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct OutputRequest {
    pub(super) files: Option<BuildOutput>,
    /// Whether the image gets its tags in the daemon, as it does without `--output`.
    pub(super) is_stored: bool,
    pub(super) names: Vec<String>,
    pub(super) push: bool,
}

impl OutputRequest {
    /// Parses `DIR`, `-`, or `type=TYPE` with `dest=PATH`, `name=NAME` and `push=true`.
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let files = |form, to: &str| Some(BuildOutput { form, to: to.to_owned() });
        if !text.contains('=') {
            let form = if text == "-" { OutputFormat::Tar } else { OutputFormat::Directory };
            return Ok(Self { files: files(form, text), ..Self::default() });
        }
        let mut request = Self::default();
        let mut kind = "";
        let mut to = None;
        let fields = parse::split_key_value_fields(text)?;
        for (key, value) in &fields {
            match key.as_str() {
                "type" => kind = value,
                "dest" => to = Some(value.as_str()),
                "name" => request.names.extend(value.split(',').map(str::to_owned)),
                "push" => request.push = parse::parse_go_bool(value)?,
                _ => return Err(anyhow!("--output {text}: {key} is not understood: give type, dest, name or push")),
            }
        }
        request.push |= kind == "registry";
        request.files = match (kind, to) {
            ("local", Some(to)) => files(OutputFormat::Directory, to),
            ("tar", to) => files(OutputFormat::Tar, to.unwrap_or("-")),
            ("docker" | "oci", Some(to)) => files(OutputFormat::Image, to),
            ("oci", None) => files(OutputFormat::Image, "-"),
            ("docker" | "image" | "registry" | "cacheonly", None) => None,
            ("local", None) => return Err(anyhow!("--output {text}: dest=DIR is needed")),
            ("image" | "registry" | "cacheonly", Some(_)) => return Err(anyhow!("--output {text}: leave out dest")),
            _ => return Err(anyhow!("--output {text}: the types are local, tar, docker, oci, image and registry")),
        };
        request.is_stored = request.files.is_none() && kind != "cacheonly";
        if request.push && request.files.is_some() {
            return Err(anyhow!("--output {text}: push=true needs type=image"));
        }
        Ok(request)
    }
}

impl BuildOutput {
    pub(super) fn is_stdout(&self) -> bool {
        self.to == "-" && self.form != OutputFormat::Directory
    }

    /// Downloads the build result to the `--output` destination. `images` holds one built image per platform, and
    /// `names` holds the tags to record if the output is an image archive.
    pub(super) async fn download(&self, client: &Client, images: &[String], names: &[String]) -> CommandResult {
        let form = match self.form {
            OutputFormat::Image if images.len() > 1 => "platforms",
            OutputFormat::Image => "",
            OutputFormat::Directory | OutputFormat::Tar => "files",
        };
        let (first, others) = images.split_first().context("the daemon reported no built image")?;
        let mut options = build_query_string(&[("names", first), ("form", form)]);
        for image in others {
            append_query_parameter(&mut options, "names", image);
        }
        for name in names.iter().filter(|_| self.form == OutputFormat::Image) {
            append_query_parameter(&mut options, "as", name);
        }
        let response = client.send(Method::GET, &format!("/images/get{options}"), &[], RequestPayload::Empty).await?;
        if self.is_stdout() {
            return stream::print_body(response).await;
        }
        if self.form != OutputFormat::Directory {
            let file = tokio::fs::File::create(&self.to).await.with_context(|| self.to.clone())?;
            return stream::copy_body_to_writer(response, file).await.map(drop);
        }
        let directory = PathBuf::from(&self.to);
        std::fs::create_dir_all(&directory).with_context(|| self.to.clone())?;
        stream::pipe_body_to_blocking_reader(response, move |reader| copy::extract_tar(reader, &directory, false))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_directories_files_or_images_here() {
        let check = |text: &str, form, to: &str| {
            assert_eq!(OutputRequest::parse(text).unwrap().files, Some(BuildOutput { form, to: to.into() }), "{text}");
        };
        check("out", OutputFormat::Directory, "out");
        check("-", OutputFormat::Tar, "-");
        check("type=local,dest=x", OutputFormat::Directory, "x");
        check("type=tar", OutputFormat::Tar, "-");
        check("type=oci,dest=x.tar", OutputFormat::Image, "x.tar");
        assert!(OutputRequest::parse("type=docker").unwrap().is_stored);
        assert_eq!(OutputRequest::parse("type=cacheonly").unwrap(), OutputRequest::default());
        assert_eq!(OutputRequest::parse("type=image,\"name=a,b\"").unwrap().names, ["a", "b"]);
        for text in ["type=registry,name=r/app", "type=image,name=r/app,push=true"] {
            let pushed = OutputRequest { files: None, is_stored: true, names: vec!["r/app".into()], push: true };
            assert_eq!(OutputRequest::parse(text).unwrap(), pushed);
        }
        for (text, expect) in
            [("type=local", "dest=DIR"), ("type=zip", "the types are"), ("type=tar,push=true", "push=true")]
        {
            assert!(OutputRequest::parse(text).unwrap_err().to_string().contains(expect), "{text}");
        }
    }
}
