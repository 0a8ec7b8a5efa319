//! Flags that `buildx build` has beyond those of `build`. Most change little or nothing in skep's one builder.

use clap::Args;

#[derive(Args, Debug, Default)]
pub(crate) struct BuildxFlags {
    /// The builder to use; there is only "default"
    #[arg(long, value_parser = ["default"])]
    pub(crate) builder: Option<String>,
    /// Stage to build without the cache (no stage uses the cache then)
    #[arg(long, value_name = "STAGE")]
    pub(crate) no_cache_filter: Vec<String>,
    /// Export the build cache (ignored with a warning)
    #[arg(long)]
    pub(crate) cache_to: Vec<String>,
    /// Write the image's digest and names to this file, as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) metadata_file: Option<String>,
    /// Annotate the image's manifest (ignored with a warning)
    #[arg(long)]
    pub(crate) annotation: Vec<String>,
    /// Attach a record of the build to the image (ignored with a warning, unless false)
    #[arg(long)]
    pub(crate) provenance: Option<String>,
    /// Attach a list of packages to the image (ignored with a warning, unless false)
    #[arg(long)]
    pub(crate) sbom: Option<String>,
}

impl BuildxFlags {
    /// Returns the flags that ask for something that the build will not do.
    pub(crate) fn ignored(&self) -> impl Iterator<Item = &'static str> {
        let is_wanted = |value: &Option<String>| value.as_deref().is_some_and(|value| !matches!(value, "false" | "0"));
        let flags = [
            ("--cache-to", !self.cache_to.is_empty()),
            ("--annotation", !self.annotation.is_empty()),
            ("--provenance", is_wanted(&self.provenance)),
            ("--sbom", is_wanted(&self.sbom)),
        ];
        flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag))
    }
}
