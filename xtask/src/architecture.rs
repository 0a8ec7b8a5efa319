//! The processor architectures that skep is released for.

use anyhow::{Result, bail};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    /// Returns the architecture of this host.
    pub(crate) fn native() -> Result<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Self::Amd64),
            "aarch64" => Ok(Self::Arm64),
            other => bail!("skep supports x86-64 and arm64, and this host is {other}"),
        }
    }

    /// Returns the name that `uname -m` prints.
    pub(crate) fn kernel_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    pub(crate) fn debian_name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the name of a GNU tool, such as `strip`, for programs of this architecture.
    pub(crate) fn gnu_tool(self, tool: &str) -> String {
        if self.kernel_name() == std::env::consts::ARCH {
            tool.to_owned()
        } else {
            format!("{}-linux-gnu-{tool}", self.kernel_name())
        }
    }

    pub(crate) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.kernel_name())
    }
}
