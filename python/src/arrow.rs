//! A scan as a stream of Arrow's C interface.
//!
//! A task reads one page ahead. The reader of the stream converts pages on its own thread, which
//! need not be one of Python's.

use std::sync::Arc;

use arrow_array::builder::{BinaryBuilder, Int64Builder};
use arrow_array::ffi_stream::FFI_ArrowArrayStream;
use arrow_array::{ArrayRef, RecordBatch, RecordBatchIterator, StringArray};
use arrow_schema::{ArrowError, DataType, Field, Schema, SchemaRef};
use atoll_client::{Bytes, Failure, KeyValue, Scan};
use tokio::sync::mpsc;

use crate::process::{Owned, lock};

/// A node's limit of bytes per page applies too.
const PAGE_KEYS: u64 = 8192;

/// The columns are `key` and `value`, as bytes or text, and `revision`. Reading starts with the
/// first batch, since some consumers open a stream only for its schema.
pub(crate) fn stream<T>(owner: &Owned<T>, scan: Scan, is_text: bool) -> FFI_ArrowArrayStream {
    let kind = if is_text { DataType::Utf8 } else { DataType::Binary };
    let fields = [("key", kind.clone()), ("value", kind), ("revision", DataType::Int64)];
    let fields = fields.map(|(name, kind)| Field::new(name, kind, true));
    let schema = Arc::new(Schema::new(fields.to_vec()));
    let (sender, receiver) = mpsc::channel(1);
    let reading = read_pages(scan.page_keys(PAGE_KEYS), sender);
    let (state, of_batches) =
        (owner.with(std::sync::Mutex::new((Some(reading), receiver))), Arc::clone(&schema));
    let batches = std::iter::from_fn(move || {
        let Ok(pages) = state.get() else {
            return Some(Err(error("the scan was opened before a fork")));
        };
        let (reading, receiver) = &mut *lock(pages);
        if let Some(reading) = reading.take() {
            state.runtime().spawn(reading);
        }
        let page = receiver.blocking_recv()?.map_err(error);
        Some(page.and_then(|page| batch(&of_batches, &page)))
    });
    FFI_ArrowArrayStream::new(Box::new(RecordBatchIterator::new(batches, schema)))
}

async fn read_pages(mut scan: Scan, pages: mpsc::Sender<Result<Vec<KeyValue>, Failure>>) {
    while let Some(page) = scan.next_page().await.transpose() {
        let has_failed = page.is_err();
        if pages.send(page.map(|page| page.kvs)).await.is_err() || has_failed {
            return;
        }
    }
}

fn batch(schema: &SchemaRef, page: &[KeyValue]) -> Result<RecordBatch, ArrowError> {
    let column = |part: fn(&KeyValue) -> &Bytes| -> Result<ArrayRef, ArrowError> {
        let bytes = page.iter().map(|kv| part(kv).len()).sum();
        let mut builder = BinaryBuilder::with_capacity(page.len(), bytes);
        page.iter().for_each(|kv| builder.append_value(part(kv)));
        if *schema.field(0).data_type() == DataType::Binary {
            return Ok(Arc::new(builder.finish()));
        }
        let text = StringArray::try_from_binary(builder.finish()).map_err(|cause| {
            let Some(kv) = page.iter().find(|kv| str::from_utf8(part(kv)).is_err()) else {
                return cause;
            };
            error(format!("key \"{}\" or its value is not UTF-8", kv.key.escape_ascii()))
        })?;
        Ok(Arc::new(text))
    };
    let mut revisions = Int64Builder::with_capacity(page.len());
    page.iter().for_each(|kv| revisions.append_value(kv.mod_revision.0.cast_signed()));
    let columns =
        vec![column(|kv| &kv.key)?, column(|kv| &kv.value)?, Arc::new(revisions.finish())];
    RecordBatch::try_new(Arc::clone(schema), columns)
}

/// The C interface passes an error as a string that ends at the first NUL.
fn error(cause: impl ToString) -> ArrowError {
    ArrowError::ExternalError(cause.to_string().replace('\0', "\\0").into())
}
