import os
import sys

import pyspark
import pytest
from pyspark.sql import SparkSession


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


def test_read_is_one_snapshot_with_a_partition_per_shard(spark, cluster, keys):
    keys.put_many({f"{letter}{n}": "1" for letter in "az" for n in range(1000)})
    options = {"endpoints": ",".join(cluster.endpoints), "text": "true"}
    rows = spark.read.format("atoll").options(**options).load(keys.name)
    planned = rows.rdd
    assert planned.getNumPartitions() == 2
    keys.put_many({"a0": "2", "z0": "2"})
    assert [[row.value for row in part] for part in planned.glom().collect()] == [["1"] * 1000] * 2
    assert len(spark.sparkContext._jsc.sc().statusTracker().getExecutorInfos()) == 3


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
