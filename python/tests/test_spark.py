import os
import sys

import pyspark
import pytest
from pyspark.sql import SparkSession

import atoll


@pytest.fixture(scope="module")
def spark(tmp_path_factory):
    """Two executor processes."""
    folder = tmp_path_factory.mktemp("spark")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYSPARK_PYTHON", sys.executable)
        patch.setenv("SPARK_HOME", os.path.dirname(pyspark.__file__))
        patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
        patch.setenv("SPARK_LOCAL_HOSTNAME", "localhost")
        patch.setenv("SPARK_SCALA_VERSION", "2.13")
        builder = SparkSession.builder.master("local-cluster[2,1,1024]").config("spark.ui.enabled", "false")
        builder = builder.config("spark.sql.warehouse.dir", str(folder)).config("spark.sql.shuffle.partitions", "2")
        with builder.getOrCreate() as session:
            yield session


def load(spark, cluster, keys, **options):
    options |= {"endpoints": ",".join(cluster.endpoints), "text": "true"}
    return spark.read.format("atoll").options(**options).load(keys.name)


def test_first_snapshot_is_kept_on_request(spark, cluster, db, keys):
    keys.put_many({f"{letter}{n}": "1" for letter in "az" for n in range(1000)})
    rows = load(spark, cluster, keys, snapshot="first")
    planned = rows.rdd
    assert planned.getNumPartitions() == 2
    keys.put_many({"a0": "2", "z0": "2"})
    assert [[row.value for row in part] for part in planned.glom().collect()] == [["1"] * 1000] * 2
    assert len(spark.sparkContext._jsc.sc().statusTracker().getExecutorInfos()) == 3
    db.create_keyspace(keys.name + "-new").put_many({f"{n}": "3" for n in range(3000)})
    db.rename_keyspace(keys.name + "-new", keys.name, replace=True)
    with pytest.raises(Exception, match="replaced"):
        rows.count()


def test_each_action_reads_one_new_snapshot(spark, cluster, db, name):
    keys, endpoints = db.create_keyspace(name, split=list("bcdef")), cluster.endpoints
    rows = load(spark, cluster, keys)

    def overwrite(batches):
        """There are more tasks than executors, so some of them start after this write."""
        yield from list(batches)
        atoll.connect(endpoints).keyspace(name).put_many(dict.fromkeys("abcdef", "during the action"))

    for value in ("first", "second"):
        keys.put_many(dict.fromkeys("abcdef", value))
        assert [row.value for row in rows.mapInArrow(overwrite, rows.schema).collect()] == [value] * 6
    assert rows.rdd.map(lambda row: row.value).glom().collect() == [["during the action"]] * 6
    db.create_keyspace(name + "-new").put_many({f"{n}": "new" for n in range(20_000)})
    db.rename_keyspace(name + "-new", name, replace=True)
    assert rows.count() == 20_000


def test_user_who_may_only_read_gets_one_task(spark, secure, tmp_path):
    root = atoll.connect(secure, tls_dir=tmp_path / "certs/root").keyspace()
    login = {"tls_dir": str(tmp_path / "authority"), "user": "app", "password": "long enough to count"}
    rows = spark.read.format("atoll").options(endpoints=secure, prefix="order/", text="true", **login).load("default")
    for value in ("open", "paid"):
        root.put("order/17", value)
        assert [row.value for row in rows.select("value").collect()] == [value]


def test_write_creates_a_keyspace_whole_or_not_at_all(spark, cluster, db, name):
    def save(value, mode):
        rows = spark.range(0, 2000, numPartitions=4).selectExpr("string(id) as key", f"{value} as value")
        rows.write.format("atoll").option("endpoints", ",".join(cluster.endpoints)).mode(mode).save(name)

    def values():
        return [entry.value for entry in db.keyspace(name).scan()]

    before = db.keyspaces()
    save("'first'", "append")
    assert values() == [b"first"] * 2000
    with pytest.raises(Exception, match="exists"):
        save("'second'", "append")
    with pytest.raises(Exception, match="is null"):
        save("if(id = 1999, null, 'second')", "overwrite")
    assert db.keyspaces() == sorted([*before, name]) and values() == [b"first"] * 2000
    save("'third'", "overwrite")
    assert db.keyspaces() == sorted([*before, name]) and values() == [b"third"] * 2000
