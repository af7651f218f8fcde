import java.util.stream.IntStream;

public class Hello {
  public static void main(String[] names) {
    System.out.println("hello " + String.join(" ", names));
    System.out.println(IntStream.range(0, 1000).parallel().sum());
  }
}
