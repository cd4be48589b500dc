//! The profile format of pprof (`profile.proto`, gzipped): what `go tool pprof` and speedscope
//! read.

use flate2::{Compression, write::GzEncoder};
use prost::Message;
use std::{
    collections::HashMap,
    hash::Hash,
    io::{self, Write},
    time::{Duration, SystemTime},
};

/// Field numbers as in <https://github.com/google/pprof/blob/main/proto/profile.proto>.
#[derive(Clone, PartialEq, Message)]
pub struct Profile {
    #[prost(message, repeated, tag = "1")]
    pub sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    pub sample: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    pub mapping: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    pub location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    pub function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    pub string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    pub time_nanos: i64,
    #[prost(int64, tag = "10")]
    pub duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    pub period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    pub period: i64,
    #[prost(int64, tag = "14")]
    pub default_sample_type: i64,
}

/// Type and unit of a value, as indices of strings.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct ValueType {
    #[prost(int64, tag = "1")]
    pub r#type: i64,
    #[prost(int64, tag = "2")]
    pub unit: i64,
}

/// A stack, its end first, and the values of it.
#[derive(Clone, PartialEq, Message)]
pub struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    pub location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    pub value: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    pub label: Vec<Label>,
}

/// A fact about a sample.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Label {
    #[prost(int64, tag = "1")]
    pub key: i64,
    #[prost(int64, tag = "2")]
    pub str: i64,
}

/// A file in memory. There is one, the program; it says that everything has its names already.
#[derive(Clone, PartialEq, Message)]
pub struct Mapping {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int64, tag = "5")]
    pub filename: i64,
    #[prost(bool, tag = "7")]
    pub has_functions: bool,
    #[prost(bool, tag = "8")]
    pub has_filenames: bool,
    #[prost(bool, tag = "9")]
    pub has_line_numbers: bool,
    #[prost(bool, tag = "10")]
    pub has_inline_frames: bool,
}

/// An address with the functions there, the innermost inlined one first.
#[derive(Clone, PartialEq, Message)]
pub struct Location {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub mapping_id: u64,
    #[prost(uint64, tag = "3")]
    pub address: u64,
    #[prost(message, repeated, tag = "4")]
    pub line: Vec<Line>,
}

/// A place in a function.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Line {
    #[prost(uint64, tag = "1")]
    pub function_id: u64,
    #[prost(int64, tag = "2")]
    pub line: i64,
}

/// A function.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Function {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int64, tag = "2")]
    pub name: i64,
    #[prost(int64, tag = "3")]
    pub system_name: i64,
    #[prost(int64, tag = "4")]
    pub filename: i64,
}

/// A function in a stack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Symbol {
    /// Demangled.
    pub name: String,
    /// Source file; empty when unknown.
    pub file: String,
    /// Line in it; 0 when unknown.
    pub line: u32,
}

/// One frame of a stack: its functions, the innermost inlined one first.
pub type Frame = Vec<Symbol>;

/// A profile in the making.
pub struct Builder {
    profile: Profile,
    strings: HashMap<String, i64>,
    functions: HashMap<(String, String), u64>,
    locations: HashMap<Frame, u64>,
}

/// Next number in a table, from 1.
fn number<K: Hash + Eq>(table: &HashMap<K, u64>) -> u64 {
    table.len() as u64 + 1
}

impl Builder {
    /// Of values with these types and units; the last one is shown unless another is chosen.
    pub fn new(types: &[(&str, &str)]) -> Self {
        let mut builder = Builder {
            profile: Profile::default(),
            strings: HashMap::new(),
            functions: HashMap::new(),
            locations: HashMap::new(),
        };
        builder.string("");
        builder.profile.sample_type = types
            .iter()
            .map(|(of, unit)| builder.value_type(of, unit))
            .collect();
        builder.profile.default_sample_type = types.last().map_or(0, |(of, _)| builder.string(of));
        let filename = std::env::current_exe()
            .ok()
            .map_or(0, |exe| builder.string(&exe.to_string_lossy()));
        let mapping = Mapping {
            id: 1,
            filename,
            has_functions: true,
            has_filenames: true,
            has_line_numbers: true,
            has_inline_frames: true,
        };
        builder.profile.mapping.push(mapping);
        builder
    }
    fn string(&mut self, text: &str) -> i64 {
        if let Some(index) = self.strings.get(text) {
            return *index;
        }
        let index = i64::try_from(self.profile.string_table.len()).unwrap_or(0);
        self.profile.string_table.push(text.to_owned());
        self.strings.insert(text.to_owned(), index);
        index
    }
    fn value_type(&mut self, of: &str, unit: &str) -> ValueType {
        ValueType {
            r#type: self.string(of),
            unit: self.string(unit),
        }
    }
    /// When it began, how long it took, and what one sample stands for.
    pub fn period(
        &mut self,
        (of, unit): (&str, &str),
        period: i64,
        began: SystemTime,
        took: Duration,
    ) {
        self.profile.period_type = Some(self.value_type(of, unit));
        self.profile.period = period;
        self.profile.time_nanos = began
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |d| i64::try_from(d.as_nanos()).unwrap_or(i64::MAX));
        self.profile.duration_nanos = i64::try_from(took.as_nanos()).unwrap_or(i64::MAX);
    }
    fn function(&mut self, symbol: &Symbol) -> u64 {
        let key = (symbol.name.clone(), symbol.file.clone());
        if let Some(id) = self.functions.get(&key) {
            return *id;
        }
        let id = number(&self.functions);
        let name = self.string(if symbol.name.is_empty() {
            "[unknown]"
        } else {
            &symbol.name
        });
        let filename = self.string(&symbol.file);
        self.profile.function.push(Function {
            id,
            name,
            // If both names are equal, pprof takes them for C++, and cuts out `<Type as Trait>`.
            system_name: 0,
            filename,
        });
        self.functions.insert(key, id);
        id
    }
    fn location(&mut self, frame: &Frame) -> u64 {
        if let Some(id) = self.locations.get(frame) {
            return *id;
        }
        let id = number(&self.locations);
        let line = frame
            .iter()
            .map(|s| Line {
                function_id: self.function(s),
                line: i64::from(s.line),
            })
            .collect();
        // The functions are told already; an address of its own keeps the places apart.
        self.profile.location.push(Location {
            id,
            mapping_id: 1,
            address: id,
            line,
        });
        self.locations.insert(frame.clone(), id);
        id
    }
    /// A stack, its end first, with its values and labels.
    pub fn sample(&mut self, stack: &[Frame], value: Vec<i64>, labels: &[(&str, &str)]) {
        // Taken in a library without symbols or frame pointers: viewers would leave its time out.
        let unknown = [vec![Symbol::default()]];
        let stack = if stack.is_empty() { &unknown } else { stack };
        let location_id = stack.iter().map(|f| self.location(f)).collect();
        let label = labels
            .iter()
            .map(|(key, value)| Label {
                key: self.string(key),
                str: self.string(value),
            })
            .collect();
        self.profile.sample.push(Sample {
            location_id,
            value,
            label,
        });
    }
    /// The file.
    pub fn finish(self) -> io::Result<Vec<u8>> {
        let mut gz = GzEncoder::new(Vec::new(), Compression::fast());
        gz.write_all(&self.profile.encode_to_vec())?;
        gz.finish()
    }
}
