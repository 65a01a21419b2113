import java.net.URI;
import java.util.List;
import java.util.Map;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.services.sqs.SqsClient;
import software.amazon.awssdk.services.sqs.model.*;

/** Usage: java -ea Client.java ENDPOINT. The SDK verifies the digests of bodies and attributes in each answer. */
public class Client {
  static MessageAttributeValue text(String type, String value) {
    return MessageAttributeValue.builder().dataType(type).stringValue(value).build();
  }

  public static void main(String[] arguments) {
    var raw = SdkBytes.fromByteArray(new byte[] {0, -1});
    var body = "gr\u00fc\u00dfe \ud83d\ude00";
    var attributes = Map.of(
        "timestamp", text("Number.java.lang.Long", "1700000000000"),
        "Zone", text("String.\u00e4", body),
        "app.price", text("Number", "01.50"),
        "app.raw", MessageAttributeValue.builder().dataType("Binary.png").binaryValue(raw).build());
    try (var sqs = SqsClient.builder().endpointOverride(URI.create(arguments[0])).build()) {
      for (var name : List.of("java", "java.fifo")) {
        Map<String, String> options =
            name.endsWith(".fifo") ? Map.of("FifoQueue", "true", "ContentBasedDeduplication", "true") : Map.of();
        var url = sqs.createQueue(r -> r.queueName(name).attributesWithStrings(options)).queueUrl();
        sqs.sendMessage(r -> r.queueUrl(url).messageBody(body).messageGroupId("a").messageAttributes(attributes));
        var entry = SendMessageBatchRequestEntry.builder().id("1").messageBody("second").messageGroupId("a");
        sqs.sendMessageBatch(r -> r.queueUrl(url).entries(entry.messageAttributes(attributes).build()));
        var first = sqs.receiveMessage(r -> r.queueUrl(url).messageAttributeNames("All")).messages().get(0);
        assert first.body().equals(body) && first.messageAttributes().equals(attributes) : first;
        sqs.deleteMessage(r -> r.queueUrl(url).receiptHandle(first.receiptHandle()));
        var second = sqs.receiveMessage(r -> r.queueUrl(url).messageAttributeNames("app.*")).messages().get(0);
        assert second.body().equals("second") && second.messageAttributes().size() == 2 : second;
      }
      try {
        sqs.getQueueUrl(r -> r.queueName("absent"));
      } catch (QueueDoesNotExistException expected) {
        System.out.println("ok");
      }
    }
  }
}
