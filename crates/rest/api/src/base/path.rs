//! The patterns of paths, and what the path of a request names.

use ikada_model::{Key, Kind};

/// What the path of a request names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The kind that the path names. It is Mesh for paths that name none.
    pub kind: Kind,
    pub(crate) params: Vec<(&'static str, String)>,
}

impl Target {
    /// The decoded value of a parameter of the path, or an empty text if the path has no such
    /// parameter.
    pub fn param(&self, name: &str) -> &str {
        self.params
            .iter()
            .find(|(param, _)| *param == name)
            .map_or("", |(_, value)| value)
    }
    /// `{mesh}`, which is empty for paths outside of a mesh.
    pub fn mesh(&self) -> &str {
        self.param("mesh")
    }
    /// `{mesh}`, if the path has it.
    pub fn one_mesh(&self) -> Option<&str> {
        Some(self.mesh()).filter(|mesh| !mesh.is_empty())
    }
    /// `{name}`.
    pub fn name(&self) -> &str {
        self.param("name")
    }
    /// The kind, mesh and name.
    pub fn id(&self) -> (Kind, &str, &str) {
        (self.kind, self.mesh(), self.name())
    }
    /// The key of the resource.
    pub fn key(&self) -> Key {
        Key::new(self.kind, self.mesh(), self.name())
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Segment {
    Literal(&'static str),
    Kind,
    /// The name of a parameter, and the text that follows it, as in `{id}:promote`.
    Param(&'static str, &'static str),
}

/// The parsed path of an endpoint.
#[derive(Debug)]
pub struct Pattern {
    pub segments: Vec<Segment>,
    /// Lower is more specific.
    pub rank: u64,
}

impl Pattern {
    pub fn new(path: &'static str) -> Self {
        let parse =
            |text: &'static str| match text.strip_prefix('{').and_then(|rest| rest.split_once('}'))
            {
                Some(("kind", "")) => Segment::Kind,
                Some((name, suffix)) => Segment::Param(name, suffix),
                None => Segment::Literal(text),
            };
        let segments: Vec<Segment> = path
            .split('/')
            .filter(|text| !text.is_empty())
            .map(parse)
            .collect();
        let digit = |segment: &Segment| match segment {
            Segment::Literal(_) => 0,
            Segment::Kind => 2,
            Segment::Param(_, "") => 3,
            Segment::Param(..) => 1,
        };
        Pattern {
            rank: segments
                .iter()
                .rev()
                .fold(0, |rank, segment| rank * 4 + digit(segment)),
            segments,
        }
    }

    /// The kind whose path stands before `{name}`.
    pub fn literal_kind(&self) -> Option<Kind> {
        self.segments.windows(2).find_map(|pair| match pair {
            [Segment::Literal(path), Segment::Param("name", "")] => Kind::by_path(path),
            _ => None,
        })
    }
}

/// Percent-decoding. `None` when the escape is broken or the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(b) = bytes.next() {
        if b == b'%' {
            let hex = |b: u8| char::from(b).to_digit(16);
            let hi = hex(bytes.next()?)?;
            let lo = hex(bytes.next()?)?;
            out.push(u8::try_from(hi * 16 + lo).ok()?);
        } else {
            out.push(b);
        }
    }
    String::from_utf8(out).ok()
}
