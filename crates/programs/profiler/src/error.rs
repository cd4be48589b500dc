//! Why a profile could not be recorded.

/// A failure of the CPU profiler or of the encoder.
#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    #[error("cannot begin a profile: {0}")]
    Begin(pprof::Error),
    #[error("cannot read the profile: {0}")]
    Read(pprof::Error),
    #[error("cannot write the profile: {0}")]
    Write(std::io::Error),
}
