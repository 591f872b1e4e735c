from benchmarks.support.command import main

if __name__ == "__main__":
    main("kernels", "codec_speed", "against_pytorch")
