import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Phaser;
import java.util.concurrent.Semaphore;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.flink.api.common.JobID;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.functions.RichMapFunction;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.api.common.state.ListState;
import org.apache.flink.api.common.state.ListStateDescriptor;
import org.apache.flink.api.common.state.MapState;
import org.apache.flink.api.common.state.MapStateDescriptor;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.runtime.execution.ExecutionState;
import org.apache.flink.runtime.minicluster.MiniCluster;
import org.apache.flink.runtime.minicluster.MiniClusterConfiguration;
import org.apache.flink.runtime.state.FunctionInitializationContext;
import org.apache.flink.runtime.state.FunctionSnapshotContext;
import org.apache.flink.streaming.api.checkpoint.CheckpointedFunction;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.source.legacy.RichParallelSourceFunction;

/** Does the same as folder_load.py or local_mesh.py, with Flink. Arguments: "load" or "mesh", then those of that program. */
public class FlinkJobs {
    // The whole cluster runs in this process, so its tasks see these fields.
    static int keys, values, rate;
    static double[] handled;
    static volatile long began;
    static final List<Double> snapshots = new CopyOnWriteArrayList<>();
    static final Phaser rounds = new Phaser(1);
    static final Semaphore arrivals = new Semaphore(0);

    public static void main(String[] words) {
        int[] numbers = Arrays.stream(words).skip(1).mapToInt(Integer::parseInt).toArray();
        try {
            if (words[0].equals("load")) {
                load(numbers);
            } else {
                mesh(numbers[0]);
            }
        } catch (Throwable error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    static Configuration settings() {
        Configuration settings = new Configuration();
        for (String key : List.of("rest.address", "rest.bind-address", "jobmanager.rpc.address", "jobmanager.bind-host",
                "taskmanager.host", "taskmanager.bind-host")) {
            settings.setString(key, "127.0.0.1");
        }
        settings.setString("rest.bind-port", "0");
        settings.setString("web.submit.enable", "false");
        settings.setString("restart-strategy.type", "none");
        settings.setString("state.backend.type", "hashmap");
        settings.setString("execution.checkpointing.dir", Path.of("checkpoints").toUri().toString());
        settings.setString("pipeline.object-reuse", "true");
        return settings;
    }

    static MiniCluster start(Configuration settings, int slots) throws Exception {
        MiniCluster cluster = new MiniCluster(new MiniClusterConfiguration.Builder()
                .setConfiguration(settings).setCommonBindAddress("127.0.0.1").setNumSlotsPerTaskManager(slots).build());
        cluster.start();
        return cluster;
    }

    static double now() {
        return (System.nanoTime() - began) / 1e9;
    }

    static void load(int[] numbers) throws Exception {
        keys = numbers[0];
        values = numbers[1];
        rate = numbers[2];
        handled = new double[numbers[3]];
        Configuration settings = settings();
        StreamExecutionEnvironment job = new StreamExecutionEnvironment(settings);
        // By default a message waits up to 100 ms for its buffer to fill.
        job.setParallelism(1).setBufferTimeout(0).enableCheckpointing(numbers[4]);
        job.addSource(new Clock()).keyBy(parcel -> parcel.f0 % keys, Types.INT).map(new Shelf());
        start(settings, 1).executeJobBlocking(job.getStreamGraph().getJobGraph());
        write("handled", handled);
        write("snapshots", snapshots.stream().mapToDouble(each -> each).toArray());
    }

    static void write(String name, double[] times) throws Exception {
        ByteBuffer bytes = ByteBuffer.allocate(8 * times.length).order(ByteOrder.nativeOrder());
        bytes.asDoubleBuffer().put(times);
        Files.write(Path.of(name), bytes.array());
    }

    /** Gives the messages that are due, every millisecond. */
    public static class Clock extends RichParallelSourceFunction<Tuple2<Integer, byte[]>> {
        public void run(SourceContext<Tuple2<Integer, byte[]>> out) throws Exception {
            began = System.nanoTime();
            for (int sent = 0; sent < handled.length; ) {
                Thread.sleep(1);
                synchronized (out.getCheckpointLock()) {
                    for (int due = Math.min(handled.length, (int) (now() * rate)); sent < due; sent++) {
                        out.collect(Tuple2.of(sent, ByteBuffer.allocate(100).putInt(96, sent).array()));
                    }
                }
            }
        }

        public void cancel() {}
    }

    /** Keeps each parcel in its state. */
    public static class Shelf extends RichMapFunction<Tuple2<Integer, byte[]>, Integer> implements CheckpointListener {
        transient MapState<Integer, byte[]> parcels;

        public void open(OpenContext context) {
            parcels = getRuntimeContext().getMapState(new MapStateDescriptor<>("parcels", Integer.class, byte[].class));
        }

        public Integer map(Tuple2<Integer, byte[]> parcel) throws Exception {
            parcels.put(parcel.f0 / keys % values, parcel.f1);
            handled[parcel.f0] = now();
            return parcel.f0;
        }

        public void notifyCheckpointComplete(long checkpoint) {
            snapshots.add(now());
        }
    }

    static void mesh(int size) throws Exception {
        Configuration settings = settings();
        // The default of a local cluster is too small for 4,096 channels.
        settings.setString("taskmanager.memory.network.min", "512m");
        settings.setString("taskmanager.memory.network.max", "512m");
        StreamExecutionEnvironment job = new StreamExecutionEnvironment(settings);
        // With this interval, only the checkpoints below are taken.
        job.setParallelism(size).enableCheckpointing(Long.MAX_VALUE);
        job.addSource(new Thrower()).partitionCustom((Integer ball, int all) -> ball % all, ball -> ball).map(new Node());
        MiniCluster cluster = start(settings, size);
        JobID id = cluster.submitJob(job.getStreamGraph().getJobGraph()).get().getJobID();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        while (running(cluster, id) < 2 * size) {
            Thread.sleep(100);
        }
        while (input.readLine() != null) {
            rounds.arrive();
            arrivals.acquire(size);
            began = System.nanoTime();
            cluster.triggerCheckpoint(id).get();
            System.out.println(now());
        }
    }

    static int running(MiniCluster cluster, JobID id) throws Exception {
        var graph = cluster.getExecutionGraph(id).get();
        if (graph.getFailureInfo() != null) {
            throw new IllegalStateException(graph.getFailureInfo().getExceptionAsString());
        }
        int count = 0;
        for (var task : graph.getAllExecutionVertices()) {
            count += task.getExecutionState() == ExecutionState.RUNNING ? 1 : 0;
        }
        return count;
    }

    /** Sends one message in each round. */
    public static class Thrower extends RichParallelSourceFunction<Integer> {
        public void run(SourceContext<Integer> out) throws Exception {
            for (int round = 0; ; ) {
                round = rounds.awaitAdvanceInterruptibly(round);
                synchronized (out.getCheckpointLock()) {
                    out.collect(getRuntimeContext().getTaskInfo().getIndexOfThisSubtask() + round);
                }
            }
        }

        public void cancel() {}
    }

    /** Replaces its state when a ball arrives. */
    public static class Node extends RichMapFunction<Integer, Integer> implements CheckpointedFunction {
        transient ListState<byte[]> content;

        public void initializeState(FunctionInitializationContext context) throws Exception {
            content = context.getOperatorStateStore().getListState(new ListStateDescriptor<>("content", byte[].class));
        }

        public void snapshotState(FunctionSnapshotContext context) {}

        public Integer map(Integer ball) throws Exception {
            byte[] bytes = new byte[1000];
            ThreadLocalRandom.current().nextBytes(bytes);
            content.update(List.of(bytes));
            arrivals.release();
            return ball;
        }
    }
}
