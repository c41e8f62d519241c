import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;

/** Curator's mutex as a worker of the benchmark: arguments HOSTS PATH, the commands cycle, contend and many. */
public final class CuratorBench {
    public static void main(String[] arguments) throws Exception {
        CuratorFramework client =
                CuratorFrameworkFactory.newClient(arguments[0], new ExponentialBackoffRetry(100, 3));
        client.start();
        client.blockUntilConnected();
        InterProcessMutex mutex = new InterProcessMutex(client, arguments[1]);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        System.out.println("[\"ready\",0]");
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.trim().split(" ");
            StringBuilder found = new StringBuilder("[");
            long cpu = cpu();
            if (words[0].equals("contend")) {
                long end = System.nanoTime() + (long) (Double.parseDouble(words[1]) * 1e9);
                while (System.nanoTime() < end) {
                    mutex.acquire();
                    long taken = System.nanoTime();
                    long given = System.nanoTime();
                    mutex.release();
                    append(found, "[" + taken + "," + given + "]");
                }
            } else {
                for (int number = 0; number < Integer.parseInt(words[1]); number++) {
                    InterProcessMutex one =
                            words[0].equals("many") ? new InterProcessMutex(client, arguments[1] + "-" + number) : mutex;
                    long began = System.nanoTime();
                    one.acquire();
                    one.release();
                    append(found, Double.toString((System.nanoTime() - began) / 1e9));
                }
            }
            double cpuSeconds = (cpu() - cpu) / 1e9;
            System.out.println("[" + found + "]," + cpuSeconds + "]");
        }
        client.close();
    }

    /** Nanoseconds of processor time of this process so far. */
    private static long cpu() {
        return ((com.sun.management.OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean())
                .getProcessCpuTime();
    }

    private static void append(StringBuilder found, String item) {
        if (found.length() > 1) {
            found.append(",");
        }
        found.append(item);
    }
}
