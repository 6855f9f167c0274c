import duckdb
import pandas
import polars
import pyarrow
import pytest


@pytest.fixture
def scan(db, keys):
    keys.put_many({f"{letter}{n:05}": f"ü{n}" for letter in "az" for n in range(10_000)})
    with db.snapshot(keys.name) as snapshot:
        keys.delete_range("z")
        return snapshot.scan(keys)


def test_pyarrow_reads_the_snapshot_in_batches(scan):
    batches = list(pyarrow.RecordBatchReader.from_stream(scan))
    table = pyarrow.Table.from_batches(batches)
    assert len(batches) > 2 and table.schema.types == [pyarrow.binary(), pyarrow.binary(), pyarrow.int64()]
    assert [tuple(row.values()) for row in table.to_pylist()] == [entry[:3] for entry in scan]
    assert table.num_rows == 20_000


def test_pandas_polars_and_duckdb(scan):
    rows = scan.as_text()
    assert pandas.DataFrame.from_arrow(rows)["value"].iloc[-1] == "ü9999"
    assert polars.DataFrame(rows).filter(polars.col("value") == "ü7")["key"].to_list() == ["a00007", "z00007"]
    query = "select count(*), count(distinct a.value) from rows a join rows b using (key)"
    assert duckdb.sql(query).fetchall() == [(20_000, 10_000)]


def test_errors_reach_the_reader(db, keys):
    keys.put(b"bad\0", b"\xff")
    with pytest.raises(pyarrow.ArrowException, match=r'key "bad\\x00" or its value is not UTF-8'):
        pyarrow.table(keys.scan().as_text())
    with pytest.raises(pyarrow.ArrowException, match="missing"):
        pyarrow.table(db.keyspace("missing").scan())
    assert pyarrow.table(keys.scan("none")).num_rows == 0


def test_put_many_takes_a_series_and_refuses_what_is_no_pairs(keys):
    table = {"key": ["ab", "cd"], "value": ["12", "34"]}
    rows = [{"key": "ab", "value": "12"}]
    for wrong in (pandas.DataFrame(table), polars.DataFrame(table), pyarrow.table(table), ["ab"], rows, [{"a", "b"}]):
        with pytest.raises(TypeError, match="put_many"):
            keys.put_many(wrong)
    keys.put_many(pandas.Series({"berlin": "DE"}))
    keys.put_many(pandas.DataFrame(table).to_numpy())
    assert [entry[:2] for entry in keys.scan()] == [(b"ab", b"12"), (b"berlin", b"DE"), (b"cd", b"34")]
