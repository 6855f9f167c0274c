//! Runs a module in the interpreter wasmi, with bounded memory and fuel. It can import `emit`,
//! `count` and `log`, and so has no clock, random numbers, files or network.

use wasmi::{
    Caller, CompilationMode, Config, Engine, Error, Extern, Linker, Store, StoreLimits,
    StoreLimitsBuilder,
};

use super::{Call, Sink};
use crate::JobError;
use crate::engine::progress::Progress;

const MEMORY_BYTES_MAX: usize = 256 << 20;
const TABLE_ELEMENTS_MAX: usize = 1 << 20;
/// Bytes that one call may emit.
const EMITTED_BYTES_MAX: usize = 64 << 20;
/// Bytes that are kept of a counter's name or a line of the log.
const TEXT_BYTES_MAX: usize = 1 << 10;
/// Fuel of a call, one unit per instruction of the module. It grows with the input so far, because a
/// call may flush all that the module has gathered.
const FUEL_MIN: u64 = 150_000_000;
const FUEL_PER_BYTE: u64 = 30_000;
const FUEL_MAX: u64 = 30_000_000_000;

/// A compiled module, and which of its functions the job uses.
#[derive(Clone)]
pub(crate) struct Module {
    name: String,
    function: &'static str,
    code: wasmi::Module,
}

struct Host<'a> {
    limits: StoreLimits,
    emitted: Vec<u8>,
    progress: &'a Progress,
}

impl Module {
    pub(super) fn new(name: &str, function: &'static str, code: &[u8]) -> Result<Self, JobError> {
        let refused = |cause: String| JobError::Refused(format!("{name}: {cause}"));
        let mut config = Config::default();
        // Lazy compilation would charge its fuel to whichever task comes first.
        config.consume_fuel(true).compilation_mode(CompilationMode::Eager);
        let code = wasmi::Module::new(&Engine::new(&config), code);
        let code = code.map_err(|error| refused(error.to_string()))?;
        for export in ["memory", "alloc", function] {
            code.get_export(export).ok_or_else(|| refused(format!("no export `{export}`")))?;
        }
        if let Some(import) = code.imports().find(|import| import.module() != "atoll") {
            return Err(refused(format!("unknown import {}.{}", import.module(), import.name())));
        }
        Ok(Self { name: name.to_owned(), function, code })
    }

    /// Starts an instance, lets `input` call its function, and then calls `end` if there is one.
    pub(crate) fn run(
        &self,
        progress: &Progress,
        sink: &mut Sink<'_>,
        input: impl FnOnce(&mut Call<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let failed = |error: Error| self.failed(&error.to_string());
        let mut store = self.store(progress).map_err(failed)?;
        let linker = linker(self.code.engine()).map_err(failed)?;
        let instance = linker.instantiate_and_start(&mut store, &self.code).map_err(failed)?;
        let memory = instance.get_memory(&store, "memory");
        let memory = memory.ok_or_else(|| self.failed("the export `memory` is not a memory"))?;
        let alloc = instance.get_typed_func::<u32, u32>(&store, "alloc").map_err(failed)?;
        let function = instance.get_typed_func::<(u32, u32), ()>(&store, self.function);
        let function = function.map_err(failed)?;
        let mut fuel = FUEL_MIN;
        input(&mut |block| {
            progress.check()?;
            let len = block.len() as u32;
            fuel = FUEL_MAX.min(fuel + FUEL_PER_BYTE * u64::from(len));
            store.set_fuel(fuel).map_err(failed)?;
            let at = alloc.call(&mut store, len).map_err(failed)?;
            memory.write(&mut store, at as usize, block).map_err(|error| failed(error.into()))?;
            function.call(&mut store, (at, len)).map_err(failed)?;
            self.drain(&mut store.data_mut().emitted, sink)
        })?;
        if let Some(end) = instance.get_func(&store, "end") {
            store.set_fuel(fuel).map_err(failed)?;
            end.call(&mut store, &[], &mut []).map_err(failed)?;
        }
        self.drain(&mut store.data_mut().emitted, sink)
    }

    fn store<'a>(&self, progress: &'a Progress) -> Result<Store<Host<'a>>, Error> {
        let limits = StoreLimitsBuilder::new().memories(1).memory_size(MEMORY_BYTES_MAX);
        let limits = limits.tables(4).table_elements(TABLE_ELEMENTS_MAX).build();
        let host = Host { limits, emitted: Vec::new(), progress };
        let mut store = Store::new(self.code.engine(), host);
        store.limiter(|host| &mut host.limits);
        store.set_fuel(FUEL_MIN)?;
        Ok(store)
    }

    fn drain(&self, emitted: &mut Vec<u8>, sink: &mut Sink<'_>) -> Result<(), JobError> {
        let mut rest = &emitted[..];
        while !rest.is_empty() {
            let pair = take_pair(&mut rest);
            let (key, value) = pair.ok_or_else(|| self.failed("it emitted a truncated pair"))?;
            sink(key, value)?;
        }
        emitted.clear();
        Ok(())
    }

    fn failed(&self, cause: &str) -> JobError {
        JobError::Program { command: self.name.clone(), cause: format!("failed: {cause}") }
    }
}

fn linker<'a>(engine: &Engine) -> Result<Linker<Host<'a>>, Error> {
    let mut linker = Linker::new(engine);
    linker.func_wrap("atoll", "emit", |mut caller: Caller<'_, Host<'_>>, at: u32, len: u32| {
        let (bytes, host) = argument(&mut caller, at, len)?;
        if host.emitted.len() + bytes.len() > EMITTED_BYTES_MAX {
            return Err(Error::new(format!("one call emitted over {EMITTED_BYTES_MAX} bytes")));
        }
        host.emitted.extend_from_slice(bytes);
        Ok(())
    })?;
    let count = |mut caller: Caller<'_, Host<'_>>, at: u32, len: u32, number: i64| {
        argument(&mut caller, at, len).map(|(name, host)| host.progress.count(&text(name), number))
    };
    linker.func_wrap("atoll", "count", count)?;
    linker.func_wrap("atoll", "log", |mut caller: Caller<'_, Host<'_>>, at: u32, len: u32| {
        argument(&mut caller, at, len).map(|(line, host)| host.progress.log(&text(line)))
    })?;
    Ok(linker)
}

/// The bytes that the module passes to an import.
fn argument<'c, 'a>(
    caller: &'c mut Caller<'_, Host<'a>>,
    at: u32,
    len: u32,
) -> Result<(&'c [u8], &'c mut Host<'a>), Error> {
    let outside = || Error::new(format!("{len} bytes at {at} are outside of its memory"));
    let memory = caller.get_export("memory").and_then(Extern::into_memory).ok_or_else(outside)?;
    let (data, host) = memory.data_and_store_mut(caller);
    host.progress.check().map_err(|error| Error::new(error.to_string()))?;
    let bytes = data.get(at as usize..).and_then(|rest| rest.get(..len as usize));
    Ok((bytes.ok_or_else(outside)?, host))
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)])
}

fn take_pair<'a>(bytes: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (key_len, rest) = bytes.split_first_chunk()?;
    let (value_len, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_len) as usize)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value_len) as usize)?;
    *bytes = rest;
    Some((key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_pairs() {
        atoll_fuzz::check(|bytes| take_pair(&mut &bytes[..]).map(drop));
    }
}
