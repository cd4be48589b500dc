//! Protocol buffers by hand: messages are looked into where they lie and never decoded, so that ten
//! thousand proxies cost little.

/// The value of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    /// Number.
    Varint(u64),
    /// Text, bytes, message or packed numbers.
    Bytes(&'a [u8]),
    /// Four or eight bytes of a fixed width; nothing here needs them.
    Fixed,
}

/// The bytes are not a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl std::fmt::Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("not a protobuf message")
    }
}

impl std::error::Error for Malformed {}

/// The fields of a message in their order on the wire. Ends after the first mistake.
#[derive(Clone, Debug)]
pub struct Fields<'a>(&'a [u8]);

/// The fields of `message`.
pub fn fields(message: &[u8]) -> Fields<'_> {
    Fields(message)
}

/// The values of a field that holds messages, texts or bytes. Mistakes end it silently: for what
/// may be skipped.
pub fn all(message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    fields(message)
        .map_while(Result::ok)
        .filter_map(move |(n, v)| match v {
            Value::Bytes(b) if n == number => Some(b),
            _ => None,
        })
}

/// The last value of such a field, as protobuf has it.
pub fn one(message: &[u8], number: u32) -> Option<&[u8]> {
    all(message, number).last()
}

/// A field that holds a text.
pub fn text(message: &[u8], number: u32) -> Option<&str> {
    one(message, number).and_then(|b| std::str::from_utf8(b).ok())
}

/// A field that holds a number; 0 when it is missing.
pub fn number(message: &[u8], number: u32) -> u64 {
    let found = fields(message)
        .map_while(Result::ok)
        .filter_map(|(n, v)| match v {
            Value::Varint(x) if n == number => Some(x),
            _ => None,
        });
    found.last().unwrap_or(0)
}

impl<'a> Fields<'a> {
    fn varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0_u64;
        for shift in (0..70).step_by(7) {
            let (&byte, rest) = self.0.split_first().ok_or(Malformed)?;
            self.0 = rest;
            if shift == 63 && byte > 1 {
                return Err(Malformed);
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed)
    }
    fn take(&mut self, n: u64) -> Result<&'a [u8], Malformed> {
        let n = usize::try_from(n).map_err(|_| Malformed)?;
        let (taken, rest) = self.0.split_at_checked(n).ok_or(Malformed)?;
        self.0 = rest;
        Ok(taken)
    }
    fn field(&mut self) -> Result<(u32, Value<'a>), Malformed> {
        let tag = self.varint()?;
        let number = u32::try_from(tag >> 3).map_err(|_| Malformed)?;
        let value = match tag & 7 {
            0 => Value::Varint(self.varint()?),
            1 => self.take(8).map(|_| Value::Fixed)?,
            2 => {
                let n = self.varint()?;
                Value::Bytes(self.take(n)?)
            }
            5 => self.take(4).map(|_| Value::Fixed)?,
            _ => return Err(Malformed),
        };
        Ok((number, value))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Value<'a>), Malformed>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}

/// A message being written.
#[derive(Debug, Default)]
pub struct Message(pub Vec<u8>);

impl Message {
    fn varint(&mut self, mut n: u64) {
        while n >= 0x80 {
            self.0.push((n & 0x7f) as u8 | 0x80);
            n >>= 7;
        }
        self.0.push(n as u8);
    }
    /// A number; 0 is left out.
    pub fn number(&mut self, field: u32, n: u64) {
        if n != 0 {
            self.varint(u64::from(field) << 3);
            self.varint(n);
        }
    }
    /// Bytes.
    pub fn bytes(&mut self, field: u32, value: &[u8]) {
        self.varint(u64::from(field) << 3 | 2);
        self.varint(value.len() as u64);
        self.0.extend_from_slice(value);
    }
    /// A text; an empty one is left out.
    pub fn text(&mut self, field: u32, value: &str) {
        if !value.is_empty() {
            self.bytes(field, value.as_bytes());
        }
    }
    /// An element of a list of texts, also when it is empty.
    pub fn element(&mut self, field: u32, value: &str) {
        self.bytes(field, value.as_bytes());
    }
    /// A message inside.
    pub fn message(&mut self, field: u32, write: impl FnOnce(&mut Message)) {
        let mut inner = Message::default();
        write(&mut inner);
        self.bytes(field, &inner.0);
    }
    /// An entry of a map from text to text.
    pub fn entry(&mut self, field: u32, key: &str, value: &str) {
        self.message(field, |m| {
            m.text(1, key);
            m.text(2, value);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read() {
        let mut m = Message::default();
        m.text(1, "one");
        m.number(2, 300);
        m.message(3, |m| m.entry(1, "k", "v"));
        m.element(4, "");
        assert_eq!(text(&m.0, 1), Some("one"));
        assert_eq!(number(&m.0, 2), 300);
        let entry = one(&m.0, 3).and_then(|m| one(m, 1)).unwrap();
        assert_eq!((text(entry, 1), text(entry, 2)), (Some("k"), Some("v")));
        assert_eq!(all(&m.0, 4).collect::<Vec<_>>(), [b""]);
        assert_eq!(fields(&m.0).count(), 4);
    }

    #[test]
    fn mistakes_end_it() {
        for bad in [
            &[0x0a, 5, 1][..],
            &[0x80],
            &[0x0f],
            &[0xff; 12],
            &[0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f],
        ] {
            let read: Vec<_> = fields(bad).collect();
            assert_eq!(read, [Err(Malformed)], "{bad:?}");
        }
    }
}
