// Gives change events to Flink and Iceberg, and prints the rows that they make of them. An exception ends it.
// Each line of the input has a key and a value, with a tab between them. The argument says whether they have schemas.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.flink.api.common.functions.util.ListCollector;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.formats.common.TimestampFormat;
import org.apache.flink.formats.json.debezium.DebeziumJsonDeserializationSchema;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.data.RowData;
import org.apache.iceberg.connect.transforms.DebeziumTransform;
import org.apache.kafka.connect.data.Struct;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.sink.SinkRecord;

public class Consumers {
    @SuppressWarnings({"unchecked", "rawtypes"})
    public static void main(String[] arguments) throws Exception {
        boolean hasSchemas = Boolean.parseBoolean(arguments[0]);
        var columns = DataTypes.ROW(DataTypes.FIELD("id", DataTypes.INT()), DataTypes.FIELD("n", DataTypes.INT()),
            DataTypes.FIELD("card", DataTypes.STRING()));
        var flink = new DebeziumJsonDeserializationSchema(
            columns, (List) List.of(), TypeInformation.of(RowData.class), hasSchemas, false, TimestampFormat.SQL);
        flink.open(null);
        var converter = new JsonConverter();
        converter.configure(Map.of("schemas.enable", hasSchemas), false);
        var iceberg = new DebeziumTransform<SinkRecord>();
        iceberg.configure(Map.of());

        for (String line : new String(System.in.readAllBytes(), UTF_8).split("\n")) {
            String[] parts = line.split("\t", -1);
            var rows = new ArrayList<RowData>();
            flink.deserialize(toBytes(parts[1]), new ListCollector<>(rows));
            for (RowData row : rows) {
                print("flink", row.getRowKind().shortString(), row.getInt(0), row.getInt(1), row.getString(2));
            }
            var key = converter.toConnectData("topic", toBytes(parts[0]));
            var value = converter.toConnectData("topic", toBytes(parts[1]));
            var message = new SinkRecord("topic", 0, key.schema(), key.value(), value.schema(), value.value(), 0);
            Object row = iceberg.apply(message).value();
            if (row != null) {
                print("iceberg", get(get(row, "_cdc"), "op"), get(row, "id"), get(row, "n"), get(row, "card"));
            }
        }
    }

    static byte[] toBytes(String text) {
        return text.isEmpty() ? null : text.getBytes(UTF_8);
    }

    static Object get(Object row, String name) {
        return row instanceof Struct struct ? struct.get(name) : ((Map<?, ?>) row).get(name);
    }

    static void print(Object... words) {
        System.out.printf("%s %s %s %s %s%n", words);
    }
}
