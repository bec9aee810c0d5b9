//! Runs the script in a Lua interpreter. `prelude.lua` builds the tables that it sees.

use std::{fs, io, path::Path, rc::Rc};

use gpun_compat::text::time::Limit;
use mlua::{Function, Lua, LuaString, Table, Value};

use super::{
    constants,
    wire::{Call, Datum, Verdict},
};

const MEMORY_BYTES_MAX: usize = 256 << 20;
/// Whole numbers below this are exact as floating-point numbers.
const EXACT_MAX: f64 = (1u64 << 53) as f64;

/// Answers the script's questions, which have a topic and a key.
pub(super) type Asker = Rc<dyn Fn(String, String) -> io::Result<Datum>>;

/// Keeps a script loaded between calls, so that its global variables last as they do in Slurm.
pub(super) struct ScriptRunner {
    ask: Asker,
    loaded: Option<LoadedScript>,
}

struct LoadedScript {
    path: String,
    source: Vec<u8>,
    /// The function that `prelude.lua` returns.
    entry: Function,
    lua: Lua,
}

impl ScriptRunner {
    pub(super) fn new(ask: Asker) -> Self {
        Self { ask, loaded: None }
    }

    /// Calls the script, after loading it again if the file has changed.
    pub(super) fn call(&mut self, call: &Call) -> Verdict {
        let source = match fs::read(&call.path) {
            Ok(source) => source,
            Err(error) => return Verdict::failed(format!("cannot read {} on the leader: {error}", call.path)),
        };
        let script = match self.loaded.take() {
            Some(script) if script.path == call.path && script.source == source => script,
            _ => match LoadedScript::new(&call.path, source, self.ask.clone()) {
                Ok(script) => script,
                Err(error) => return Verdict::failed(error),
            },
        };
        let verdict = script.call(call).unwrap_or_else(Verdict::failed);
        // A script that has failed may have filled its memory, or left its variables half changed.
        if verdict.failure.is_none() {
            self.loaded = Some(script);
        }
        verdict
    }
}

impl LoadedScript {
    #[allow(unsafe_code)] // Scripts use the library `debug`, which mlua's safe constructor leaves out.
    fn new(path: &str, source: Vec<u8>, ask: Asker) -> mlua::Result<Self> {
        // SAFETY: The script is the administrator's, and can corrupt only this process, which does nothing else.
        let lua = unsafe { Lua::unsafe_new() };
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let slurm = lua.create_table()?;
        for constant in constants::all() {
            slurm.raw_set(constant.name, number_to_lua(constant.value))?;
        }
        let ask = lua.create_function(move |lua, (topic, key): (String, String)| {
            to_lua(lua, &ask(topic, key).map_err(mlua::Error::external)?)
        })?;
        let minutes_of = lua.create_function(|_, text: String| Ok(minutes_of(&text)))?;
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let entry: Function = prelude.call((path, slurm, ask, minutes_of))?;
        Ok(Self { path: path.to_owned(), source, entry, lua })
    }

    fn call(&self, call: &Call) -> mlua::Result<Verdict> {
        let request = to_lua(&self.lua, &call.request)?;
        let job = to_lua(&self.lua, &call.job)?;
        let partitions = self.lua.create_sequence_from(call.partitions.iter().map(String::as_str))?;
        let result: Table = self.entry.call((call.cluster.as_str(), request, job, partitions, call.uid))?;

        let code = result.raw_get::<Option<i64>>("code")?.unwrap_or(0);
        let mut verdict = Verdict {
            code: i32::try_from(code).unwrap_or(-1),
            failure: result.raw_get::<Option<LuaString>>("failure")?.map(|text| text.to_string_lossy()),
            fields: written_values(&result.raw_get::<Table>("fields")?)?,
            variables: written_values(&result.raw_get::<Table>("variables")?)?,
            ..Verdict::default()
        };
        for message in result.raw_get::<Vec<LuaString>>("messages")? {
            verdict.messages.push(message.to_string_lossy());
        }
        for line in result.raw_get::<Vec<Table>>("log")? {
            verdict.log.push((line.raw_get::<u32>("level")?, line.raw_get::<LuaString>("text")?.to_string_lossy()));
        }
        Ok(verdict)
    }
}

/// Fails if a script cannot be read or compiled. None of it runs, so this needs no other process.
pub(crate) fn check_syntax(path: &Path) -> anyhow::Result<()> {
    let lua = Lua::new();
    let loaded = lua.load("return select(2, loadfile(...))").call::<Option<LuaString>>(path);
    match loaded {
        Ok(None) => Ok(()),
        Ok(Some(why)) => anyhow::bail!("{}", why.to_string_lossy()),
        Err(error) => anyhow::bail!("{error}"),
    }
}

/// Implements `slurm.time_str2mins`, which returns -1 for no limit and -2 for an invalid text.
fn minutes_of(text: &str) -> i64 {
    match Limit::parse(text) {
        Ok(Limit::Seconds(seconds)) => seconds.div_ceil(60) as i64,
        Ok(Limit::Infinite) => -1,
        Err(_) => -2,
    }
}

/// Makes a whole number an integer, which a script then prints as `5` and not as `5.0`.
fn number_to_lua(number: f64) -> Value {
    if number.fract() == 0.0 && number.abs() < EXACT_MAX {
        Value::Integer(number as i64)
    } else {
        Value::Number(number)
    }
}

fn to_lua(lua: &Lua, datum: &Datum) -> mlua::Result<Value> {
    Ok(match datum {
        Datum::Nil => Value::Nil,
        Datum::Boolean(value) => Value::Boolean(*value),
        Datum::Number(number) => number_to_lua(*number),
        Datum::Text(bytes) => Value::String(lua.create_string(bytes)?),
        Datum::Table(entries) => {
            let table = lua.create_table_with_capacity(0, entries.len())?;
            for (key, value) in entries {
                table.raw_set(to_lua(lua, key)?, to_lua(lua, value)?)?;
            }
            Value::Table(table)
        }
    })
}

fn written_values(table: &Table) -> mlua::Result<Vec<(String, Datum)>> {
    let mut written = Vec::new();
    for entry in table.pairs::<String, Value>() {
        let (name, value) = entry?;
        let datum = match value {
            Value::Boolean(value) => Datum::Boolean(value),
            Value::Integer(number) => Datum::Number(number as f64),
            Value::Number(number) => Datum::Number(number),
            Value::String(text) => Datum::Text(text.as_bytes().to_vec()),
            // The prelude lets no other value through than its mark for nil.
            _ => Datum::Nil,
        };
        written.push((name, datum));
    }
    // Lua's order changes from run to run.
    written.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(written)
}
